"""Keeps the files of a local Valkey server from other users of this machine: they contain records and password hashes.

The umask of a shell lets others read new files, and a data folder can be older than the server.
"""

import contextlib
import os
import stat
from pathlib import Path

SERVER_FILES = ("appendonlydir", "appendonlydir/*", "valkey.log", "temp-*.aof", "temp-*.rdb", "dump.rdb")


def restrict_files(folder: Path) -> int:
    """Remove the permissions of other users from the server's files, and return the umask for its new files.

    If the folder is shared with a group on purpose, for example for backups, the group keeps its permissions. The
    permissions of the folder itself are not changed, because it can contain other files of the user.
    """
    forbidden_bits = 0o007 if _is_shared(folder) else 0o077
    for pattern in SERVER_FILES:
        for file in folder.glob(pattern):
            with contextlib.suppress(OSError):  # the server has just removed it, or it belongs to another user
                mode = stat.S_IMODE(file.stat().st_mode)
                if mode & forbidden_bits:
                    file.chmod(mode & ~forbidden_bits)
    return forbidden_bits | 0o022  # even in a shared folder, the group may not write to new files


def _is_shared(folder: Path) -> bool:
    """Return whether the folder is shared with its group on purpose.

    It is not enough that the group can read the folder, because the usual umask lets all users do that. There must also
    be a sign of intent: an access control list, the setgid bit, or that users outside the group have no permissions.
    """
    mode = folder.stat().st_mode
    if not mode & stat.S_IRGRP:
        return False
    with contextlib.suppress(AttributeError, OSError):  # macOS, or a file system without access control lists
        if any(name.startswith("system.posix_acl") for name in os.listxattr(folder)):
            return True
    return bool(mode & stat.S_ISGID) or not mode & stat.S_IRWXO
