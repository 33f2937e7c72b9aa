"""Valkey 8.1 from the packages of Debian 13. They are only unpacked, so this needs no root and changes no system."""

import subprocess
import tempfile
from pathlib import Path

from tests.support.tools import missing, need

FOLDER = Path(__file__).parents[2] / ".venv" / "valkey-8"
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
PACKAGES = ("valkey-tools", "libc6", "libatomic1", "libjemalloc2", "liblzf1", "libssl3t64", "libsystemd0")


def install_valkey_8() -> str:
    """Download the server unless it is there, and return its path."""
    server = FOLDER / "valkey-server"
    if not server.exists():
        unpack_packages()
        [loader] = FOLDER.glob("usr/lib/*/ld-linux*")  # the C library of this system may be too old
        program = FOLDER / "usr/bin/valkey-check-rdb"  # it is the server if it has that name
        command = f'"{loader}" --library-path "{loader.parent}" --argv0 valkey-server "{program}"'
        server.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        server.chmod(0o755)
    return str(server)


def find_mirror() -> str:
    """Return the address from which this system gets the packages of Debian."""
    command = [need("apt-get"), "indextargets", "--no-release-info", "--format", "$(REPO_URI)"]
    addresses = subprocess.check_output(command, text=True).split()
    mirrors = [address for address in addresses if address.endswith("/debian/")]
    if not mirrors:
        missing("a source of Debian's packages")
    return mirrors[0]


def unpack_packages() -> None:
    """Download the packages with a separate state of apt, and unpack them into FOLDER."""
    if not KEYRING.exists():
        missing("debian-archive-keyring")
    with tempfile.TemporaryDirectory() as name:
        state = Path(name)
        (state / "sources.list").write_text(f"deb [signed-by={KEYRING} target=Packages] {find_mirror()} trixie main\n")
        (state / "status").touch()
        options = {
            "Dir::Etc::SourceList": state / "sources.list",
            "Dir::Etc::SourceParts": "-",
            "Dir::State": state,
            "Dir::State::status": state / "status",
            "Dir::Cache": state,
        }
        apt = [need("apt-get"), "-qq", *(f"--option={option}={value}" for option, value in options.items())]
        subprocess.run([*apt, "update"], check=True, timeout=300)
        subprocess.run([*apt, "download", *PACKAGES], cwd=state, check=True, timeout=300)
        for package in state.glob("*.deb"):
            subprocess.run(["dpkg", "--extract", package, FOLDER], check=True, timeout=60)
