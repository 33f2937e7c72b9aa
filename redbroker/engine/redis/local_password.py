"""The password of a cluster that `redbroker dev --copies 3` runs on this machine.

Programs of the same user find it by the port of a voter, so a `storage_url` such as redis+voters://127.0.0.1:6401 needs
none. Other users of the machine cannot read it.

    DIR/cluster/password              created once
    /tmp/redbroker-UID-PORT.password  a link to it for each voter, while the cluster runs
"""

import contextlib
import os
import secrets
from collections.abc import Iterable
from pathlib import Path

from redbroker.base.unix import IS_UNIX
from redbroker.engine.storage import Address
from redbroker.security.addresses import is_loopback


def ensure_password(file: Path) -> None:
    """Create `file` with a random password that only this user can read, unless it exists."""
    if not file.exists():
        temporary = file.with_suffix(".new")
        temporary.unlink(missing_ok=True)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "w") as stream:
            stream.write(secrets.token_hex(16))
        temporary.replace(file)


def link_password(file: Path, ports: Iterable[int]) -> None:
    """Link the password file from the temporary folder, once for each voter's port. Raises OSError."""
    for link in map(_build_link_path, ports):
        if not link.is_symlink() or link.readlink() != file:
            link.unlink(missing_ok=True)
            link.symlink_to(file)


def unlink_password(ports: Iterable[int]) -> None:
    """Remove the links to the password file for these ports of voters."""
    for link in map(_build_link_path, ports):
        with contextlib.suppress(OSError):
            link.unlink()


def password_for(voters: Iterable[Address]) -> str:
    """Return the password for these voters if they belong to a local cluster of this user, or else an empty string."""
    if not IS_UNIX:  # no local cluster runs there
        return ""
    for voter in voters:
        if is_loopback(voter.host):
            link = _build_link_path(voter.port)
            with contextlib.suppress(OSError):
                if link.lstat().st_uid == os.geteuid():  # a link of another user could lead to any file of this one
                    return link.read_text().strip()
    return ""


def _build_link_path(port: int) -> Path:
    import tempfile  # a slow import

    return Path(tempfile.gettempdir()) / f"redbroker-{os.geteuid()}-{port}.password"
