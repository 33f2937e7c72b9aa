"""The connections between processes and Redis. As with TCP, bytes keep their order, or the connection ends."""

import asyncio
import hashlib
import socket
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any

import hiredis

from tests.simulation.processes import Machine, Process
from tests.simulation.redis import MASTER, REPLICA, Redis
from tests.support.lua_files import all_scripts

WAY_S = (0.0001, 0.002)
"""How long bytes need without a fault."""
LATER_S = 1e-9
"""Timers with the same time have no order."""
SCRIPTS = {each.sha: each.name.encode() for each in all_scripts()}


@dataclass
class Trouble:
    """What happens to the connections of one process.

    requests_s, replies_s   they arrive up to so much later
    loses_replies           Redis runs commands, but a connection that gets a reply is silent from then on
    breaks                  the chance that a connection breaks after Redis has run a write; a tenth after a read
    on_write                is called after each write
    """

    requests_s: float = 0
    replies_s: float = 0
    loses_replies: bool = False
    breaks: float = 0
    on_write: Callable[[], None] = lambda: None


class Network:
    """Redis with a process of its own, and all connections to it.

    masters  by their host. `redis` is the one that the URL names
    digest   of the time and the first words of each command that Redis has run
    trace    if it is a list, it gets a line for each, with the reply
    """

    def __init__(self, machine: Machine, dice: Random, masters: dict[str, Redis]) -> None:
        self.dice = dice
        self.server = Process(machine, "redis")
        self.masters = masters
        self.redis = masters[MASTER]
        self.links: dict[Link, None] = {}
        self.troubles: defaultdict[str, Trouble] = defaultdict(Trouble)
        self.trace: list[str] | None = None
        self.on_acquire: Callable[[Process, bytes, list[Any]], None] = lambda *_: None
        self.on_script: Callable[[Process, bytes], None] = lambda *_: None
        self.digest = hashlib.sha256()
        self.commands = 0
        self.redis.on_acked = lambda: [self.server.call_soon(each.serve) for each in self.links]

    async def connect(self, process: Process, factory: Callable[[], Any], host: str) -> tuple[Link, Any]:
        """As `create_connection` of an event loop."""
        await asyncio.sleep(self.dice.uniform(*WAY_S))
        redis = self.masters[MASTER if host == REPLICA else host]
        if redis.is_down or (host == REPLICA and not redis.has_replica):
            raise ConnectionRefusedError(111, "Connection refused")
        protocol = factory()
        link = Link(self, process, protocol, redis, is_to_replica=host == REPLICA)
        protocol.connection_made(link)
        return link, protocol

    def note(self, process: Process, words: list[bytes], reply: Any) -> None:
        """Redis has run a command."""
        self.commands += 1
        self.digest.update(b"%a %b" % (process.time(), b" ".join(words[:4])))
        if words[0] == b"EVALSHA" and SCRIPTS.get(words[1]) == b"acquire" and isinstance(reply, list):
            self.on_acquire(process, words[3], reply[4:])
        if words[0] == b"EVALSHA" and not isinstance(reply, Exception):
            self.on_script(process, SCRIPTS.get(words[1], b""))
        if self.trace is not None:
            command = b" ".join(SCRIPTS.get(each, each[:200]) for each in words)
            self.trace.append(f"{process.time():.5f} {process.name} {command!r:.1500} -> {reply!r:.500}\n")

    def reset(self, redis: Redis) -> None:
        """Break all connections to a master and its replica."""
        for link in list(self.links):
            if link.redis is redis:
                link.reset()


class Link(asyncio.Transport):
    """One connection: the transport of its process, and a client of Redis."""

    def __init__(self, network: Network, process: Process, protocol: Any, redis: Redis, *, is_to_replica: bool) -> None:
        super().__init__({"socket": self})
        self.process = process
        self.redis = redis
        self.written = 0
        self._network = network
        self._protocol = protocol
        self._is_to_replica = is_to_replica
        self._reader = hiredis.Reader()
        self._commands: deque[list[bytes]] = deque()
        # of the last bytes in each direction
        self._arrival_s = 0.0
        self._reply_s = 0.0
        self._waiting: asyncio.TimerHandle | None = None  # the timeout of a WAIT
        self._out: list[bytes] = []
        # for the process
        self._is_open = True
        self._is_silent = False
        network.links[self] = None

    # --- in the process ------------------------------------------------------------------------------------------

    def write(self, data: Any) -> None:
        if self._is_open:
            self._to_redis(self._received, bytes(data))

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """The buffer is never full."""

    def setsockopt(self, level: int, option: int, value: object) -> None:
        """With SO_LINGER, what Redis has not received is discarded."""
        if (level, option) == (socket.SOL_SOCKET, socket.SO_LINGER):
            self._end()

    def abort(self) -> None:
        self._to_redis(self._end)
        if self._is_open:
            self._is_open = False
            self.process.call_soon(self._protocol.connection_lost, None)

    def _to_redis(self, callback: Callable[..., None], *args: Any) -> None:
        self._arrival_s = self._after(self._arrival_s, self._network.troubles[self.process.name].requests_s)
        self._network.server.call_at(self._arrival_s, callback, *args)

    def _deliver(self, data: bytes) -> None:
        while data and self._is_open:
            buffer = self._protocol.get_buffer(-1)
            part = data[: len(buffer)]
            data = data[len(buffer) :]
            buffer[: len(part)] = part
            self._protocol.buffer_updated(len(part))

    def _lost(self) -> None:
        if self._is_open:
            self._is_open = False
            self._protocol.connection_lost(ConnectionResetError(104, "Connection reset by peer"))

    # --- in Redis ------------------------------------------------------------------------------------------------

    def reset(self) -> None:
        """Redis runs no more commands of it, and the process gets an error after the replies that were sent."""
        self._end()
        self._to_process(self._lost)

    def reply(self, value: Any) -> None:
        """Send a reply or a message, together with the others of this iteration."""
        if not self._out:
            self._network.server.call_soon(self._flush)
        self._out.append(encoded(value))

    def serve(self, *, timed_out: bool = False) -> None:
        """Run the commands that have arrived, up to a WAIT that must wait."""
        network = self._network
        redis = self.redis
        while self._commands:
            words = self._commands[0]
            before = self.written
            if words[0] != b"WAIT":
                reply = redis.answer_as_replica(words) if self._is_to_replica else redis.answer(self, words)
            elif (reply := redis.confirmed(self)) < int(words[1]) and not timed_out:
                later = network.server.call_later
                self._waiting = self._waiting or later(int(words[2]) / 1000, lambda: self.serve(timed_out=True))
                return
            elif self._waiting is not None:
                self._waiting.cancel()
                self._waiting = None
                timed_out = False
            self.reply(reply)
            network.note(self.process, self._commands.popleft(), reply)
            trouble = network.troubles[self.process.name]
            has_written = self.written != before
            if has_written:
                trouble.on_write()
            if trouble.breaks and network.dice.random() < trouble.breaks / (1 if has_written else 10):
                self.reset()

    def _received(self, data: bytes) -> None:
        if self in self._network.links:
            self._reader.feed(data)
            self._commands.extend(iter(self._reader.gets, False))
            self.serve()

    def _flush(self) -> None:
        data = b"".join(self._out)
        self._out = []
        self._is_silent |= self._network.troubles[self.process.name].loses_replies
        if self in self._network.links and not self._is_silent:
            self._to_process(self._deliver, data)

    def _to_process(self, callback: Callable[..., None], *args: Any) -> None:
        self._reply_s = self._after(self._reply_s, self._network.troubles[self.process.name].replies_s)
        self.process.call_at(self._reply_s, callback, *args)

    def _end(self) -> None:
        self._commands.clear()
        self._network.links.pop(self, None)
        self.redis.forget(self)

    def _after(self, before_s: float, late_s: float) -> float:
        dice = self._network.dice
        return max(before_s + LATER_S, self.process.time() + dice.uniform(*WAY_S) + late_s * dice.random())


def encoded(value: Any) -> bytes:
    """A reply in RESP2."""
    if isinstance(value, bytes):
        return b"$%d\r\n%b\r\n" % (len(value), value)
    if isinstance(value, int):
        return b":%d\r\n" % value
    if isinstance(value, list):
        return b"*%d\r\n%b" % (len(value), b"".join(map(encoded, value)))
    if isinstance(value, Exception):
        return b"-%b\r\n" % str(value).encode()
    return b"$-1\r\n" if value is None else encoded(str(value).encode())
