"""Network partitions between processes of a run, in Linux namespaces.

The calling thread and all processes that it starts later get their own loopback interface and mounts. The kernel
removes them with the last process. Addresses stay 127.0.0.1. Rules identify a process by its group id, and a connection
by the group that opened it (its mark) and its port:

    opened by group 12001, to port 13001          packets are dropped in both directions:
    ┌──────┐ ──────── tcp dport 13001 ───╳        open connections hang, and new ones get no reply
    │ 12001│ ╳─────── tcp sport 13001 ──── │13001│
"""

import contextlib
import ctypes
import fcntl
import os
import shutil
import socket
import struct
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

MS_REC = 0x4000
MS_PRIVATE = 0x40000
SIOCSIFFLAGS = 0x8914
IFF_UP = 1
RULES = """
table inet faults {
    map groups { type gid : mark; }
    chain opened { type filter hook output priority -150; ct state new ct mark set meta skgid map @groups; }
    chain dropped { type filter hook input priority 0; }
}
"""


class NotPermitted(Exception):
    """This machine does not allow an operation; the message names it."""


@dataclass(frozen=True)
class Party:
    """One process of a run: its group id, and the ports it listens on."""

    group: int
    ports: tuple[int, ...] = ()


class Network:
    """Which processes can reach each other; at first, all can."""

    def __init__(self) -> None:
        self._cuts: dict[int, list[str]] = {}
        self._made = 0
        nft(RULES)

    def join(self, party: Party) -> None:
        """Register a process before it starts: only connections that are opened later can be cut."""
        nft(f"add element inet faults groups {{ {party.group} : {party.group} }}")

    def cut(self, ones: Sequence[Party], others: Sequence[Party]) -> int:
        """Cut the connections between two sets of processes. Returns the number of this cut."""
        self._made += 1
        self._cuts[self._made] = [
            f"add rule inet faults dropped ct mark {opener.group} ct direction {way} tcp {end} {{ {ports} }} drop"
            for one in ones
            for other in others
            for opener, server in ((one, other), (other, one))
            if (ports := ", ".join(map(str, server.ports)))
            for way, end in (("original", "dport"), ("reply", "sport"))
        ]
        self._apply()
        return self._made

    def repair(self, number: int | None = None) -> None:
        """Remove one cut, or all of them."""
        for each in list(self._cuts) if number is None else [number]:
            self._cuts.pop(each, None)
        self._apply()

    def _apply(self) -> None:
        """Replace all rules in one transaction."""
        nft("\n".join(["flush chain inet faults dropped", *(rule for rules in self._cuts.values() for rule in rules)]))


def nft(text: str) -> None:
    """Load rules with nft; raises NotPermitted with its message if it fails."""
    done = subprocess.run(["nft", "-f", "-"], input=text, text=True, capture_output=True)
    if done.returncode:
        raise NotPermitted(f"nft: {done.stderr.strip()[:200]}")


@contextlib.contextmanager
def a_network() -> Iterator[Network]:
    """Enter new namespaces; raises NotPermitted, and changes nothing, if this is not allowed."""
    if os.geteuid() != 0:
        raise NotPermitted("namespaces need root")
    if shutil.which("nft") is None:
        raise NotPermitted("nft is not installed")
    with contextlib.ExitStack() as stack:
        before = [os.open(f"/proc/thread-self/ns/{name}", os.O_RDONLY) for name in ("net", "mnt")]
        for each in before:
            stack.callback(os.close, each)
        here = os.getcwd()
        try:
            os.unshare(os.CLONE_NEWNET | os.CLONE_NEWNS)
        except OSError as error:
            raise NotPermitted(f"unshare: {error.strerror}") from error
        stack.callback(os.chdir, here)
        for each in before:
            stack.callback(os.setns, each)
        stack.callback(os.unshare, os.CLONE_FS)  # stop sharing the working directory with other threads
        make_mounts_private()
        with socket.socket() as any_socket:
            fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sh14x", b"lo", IFF_UP))
        yield Network()


def make_mounts_private() -> None:
    """Keep later mounts inside this namespace. Python has no function for this system call."""
    library = ctypes.CDLL(None, use_errno=True)
    if library.mount(b"none", b"/", None, MS_REC | MS_PRIVATE, None) != 0:
        raise NotPermitted(f"mount: {os.strerror(ctypes.get_errno())}")
