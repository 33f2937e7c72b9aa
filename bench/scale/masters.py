"""A Redis Cluster of real masters, and what the commands of one process cost them."""

import codecs
import contextlib
import math
import re
import socket
import tempfile
import time
from collections.abc import Iterator, Set
from pathlib import Path
from typing import NamedTuple

import hiredis
import redis

from bench.servers import START_SECONDS_MAX, Server, ServerError, ask_ping
from redbroker.engine.slots import SLOTS

WORD = re.compile(rb'"((?:[^"\\]|\\.)*)"')
END = "end-of-recording"


class Load(NamedTuple):
    """What a master has done for one process."""

    commands: float
    reply_bytes: float
    cpu_s: float


class Master:
    """One server of the cluster."""

    def __init__(self, binary: str, port: int, bus_port: int, nodes: Path) -> None:
        self.port = port
        options = ["--bind", "127.0.0.1", "--port", str(port), "--save", "", "--maxmemory", "8gb"]
        options += ["--cluster-enabled", "yes", "--cluster-port", str(bus_port), "--cluster-config-file", str(nodes)]
        options += ["--cluster-node-timeout", "3600000", "--hz", "1"]  # few pings: all share one machine
        options += ["--appendonly", "yes", "--dir", str(nodes.parent), "--appenddirname", nodes.stem]
        self.server = Server([binary, *options])
        self.client = redis.Redis("127.0.0.1", self.port)
        self._monitor: socket.socket | None = None
        self._connected: set[bytes] = set()  # the addresses of the clients when the recording began

    def record(self) -> None:
        """Begin to record the commands of clients."""
        self._connected = {each["addr"].encode() for each in self.client.client_list()}
        self._monitor = self._connect()
        self._monitor.sendall(b"MONITOR\r\n")
        self._monitor.recv(len(b"+OK\r\n"))

    def mark_end(self) -> None:
        """Later commands are not replayed."""
        self.client.echo(END)

    def replay(self, skipped: Set[bytes], least: int, pause_s: float = 0) -> tuple[Load, Load]:
        """Send the recorded commands again, each alone, and measure the server. That includes its system calls.

        Returns the load by the connections that were open before, and by new ones, which are opened again each time.
        Commands with one of the `skipped` words are left out. The others are repeated until `least` were sent.

        A server that has slept for `pause_s` needs about half as much again for a command as one that is kept busy.
        """
        clients = self._recorded({b"SSUBSCRIBE", *skipped})
        old = {client: clients.pop(client) for client in self._connected & clients.keys()}
        return self._replay(old, least, pause_s), self._replay(clients, least, 0)  # these send their commands together

    def _replay(self, clients: dict[bytes, list[bytes]], least: int, pause_s: float) -> Load:
        count = sum(map(len, clients.values()))
        if not count:
            return Load(0, 0, 0)
        replays = math.ceil(least / count)
        nbytes = 0
        with self._connect() as kept:
            began_s = exact_cpu_seconds(self.server.pid)
            for client, commands in [*clients.items()] * replays:
                with contextlib.nullcontext(kept) if client in self._connected else self._connect() as connection:
                    for command in commands:
                        nbytes += ask(connection, command)
                        if pause_s:
                            time.sleep(pause_s)
            return Load(count, nbytes / replays, (exact_cpu_seconds(self.server.pid) - began_s) / replays)

    def _connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port), START_SECONDS_MAX)

    def _recorded(self, skipped: Set[bytes]) -> dict[bytes, list[bytes]]:
        """The commands, by the address of their client."""
        assert self._monitor is not None
        clients: dict[bytes, list[bytes]] = {}
        with self._monitor, self._monitor.makefile("rb") as lines:
            for line in lines:
                source, _, text = line.partition(b"] ")
                words = [codecs.escape_decode(word)[0] for word in WORD.findall(text)]
                if words[1:] == [END.encode()]:
                    break
                if not source.endswith(b"lua") and skipped.isdisjoint(words):
                    clients.setdefault(source.split()[-1], []).append(hiredis.pack_command(tuple(words)))
        return clients


def ask(connection: socket.socket, command: bytes) -> int:
    """Send a command, and return the size of its reply."""
    connection.sendall(command)
    reader = hiredis.Reader()
    nbytes = 0
    while reader.gets() is False:
        reader.feed(received := receive(connection))
        nbytes += len(received)
    return nbytes


def exact_cpu_seconds(pid: int) -> float:
    """The CPU time of the main thread of a process."""
    time.sleep(0.002)  # Linux updates it when the process sleeps
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9


def receive(connection: socket.socket) -> bytes:
    """The next bytes from a server."""
    if received := connection.recv(1 << 20):
        return received
    raise ServerError("A server has closed the connection.")


@contextlib.contextmanager
def cluster(binary: str, count: int) -> Iterator[list[Master]]:
    """Run masters with equal shares of the slots, without replicas. Master N has the Nth share."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="redbroker-bench-")))
        ports = [(stack.enter_context(reserved_port()), stack.enter_context(reserved_port())) for _ in range(count)]
        masters: list[Master] = []
        for own in range(count):  # with CLUSTER MEET, 100 masters need many minutes
            lines = [
                f"{number + 1:040x} 127.0.0.1:{port}@{bus_port},,shard-id={number + 1:040x}"
                f" {'myself,' * (number == own)}master - 0 0 {number + 1}"
                f" connected {SLOTS * number // count}-{SLOTS * (number + 1) // count - 1}\n"
                for number, (port, bus_port) in enumerate(ports)
            ]
            nodes = folder / f"{own}.conf"
            nodes.write_text("".join(lines) + f"vars currentEpoch {count} lastVoteEpoch 0\n")
            masters.append(master := Master(binary, *ports[own], nodes))
            stack.enter_context(contextlib.closing(master.server))
            stack.callback(master.server.process.kill)
        for master in masters:
            master.server.wait_until(master.port, ask_ping)
        end_s = time.monotonic() + START_SECONDS_MAX
        for master in masters:
            while b"cluster_state:ok" not in master.client.execute_command("CLUSTER", "INFO"):
                if time.monotonic() > end_s:
                    raise ServerError(f"{count} masters did not form a cluster. fix: use fewer, with --masters")
                time.sleep(0.1)
        try:
            yield masters
        finally:
            for server in (master.server for master in masters):
                if server.process.poll() is not None:
                    raise ServerError(f"A master ended with {server.process.returncode}: {server.last_lines()}")


@contextlib.contextmanager
def reserved_port() -> Iterator[int]:
    """A port on which a server can listen, and that no connection between the masters takes."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]
