"""The connections of a voter's port. They use the protocol of Redis (RESP2).

A client that is slow, sends too much or never logs in must not delay the leader of the voters. So memory, time and the
number of connections are limited, and if there are too many, the one that was idle for longest is closed.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Awaitable, Callable
from typing import Any

from redbroker.base.ports import open_port
from redbroker.engine.quorum.port_access import PortAccess

log = logging.getLogger(__name__)

ARGUMENTS_MAX = 8
BYTES_MAX = 1_048_576
"""Most bytes of one argument: the state of about 2,000 shards."""
LARGE_BYTES = 65_536
LARGE_MAX = 8
"""So many clients may send a large argument at the same time."""
UNKNOWN_BYTES_MAX = 1_024
"""Most bytes of one argument before the client has logged in."""
LINE_BYTES_MAX = 32
"""Most bytes of a length, such as `$1048576`."""
CONNECTIONS_MAX = 256
LOGIN_S = 5.0
"""Most time for a TLS handshake, for a login, and for the rest of a command that has begun."""
IDLE_S = 60.0
ACCEPT_PAUSE_S = 0.1
HANDSHAKE_PAUSE_S = 0.002
"""A TLS handshake takes about half of this time, and must not delay the heartbeats."""


class CommandError(Exception):
    """The reply is this error."""


class Deadline:
    """Cancels the present task at `at_s`. A timer for each wait would cost more than the command.

    One timer checks it every `LOGIN_S` or at `at_s`, so an earlier time than that is noticed late.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._task: Any = asyncio.current_task()
        self.at_s = self._loop.time() + LOGIN_S
        self.timer = self._loop.call_at(self.at_s, self._check)

    def _check(self) -> None:
        left_s = self.at_s - self._loop.time()
        if left_s > 0:
            self.timer = self._loop.call_later(min(left_s, LOGIN_S), self._check)
        else:
            self._task.cancel()


class VoterPort:
    """Accepts connections, and passes each command of a client that has logged in to `run(name, arguments)`."""

    def __init__(self, access: PortAccess, run: Callable[[str, list[bytes]], Awaitable[Any]]) -> None:
        self._access = access
        self._run = run
        self._connections: dict[asyncio.Task[None], None] = {}  # the one that was idle for longest is the first
        self._sockets: list[socket.socket] = []
        self._large = asyncio.Semaphore(LARGE_MAX)

    def listen(self, host: str, port: int) -> tuple[str, int]:
        """Open the port at all addresses of a host, and return the first. Raises OSError."""
        found = socket.getaddrinfo(host or "::", port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        for *_, address in found:
            try:
                opened = open_port(str(address[0]), port, backlog=1_024)
            except OSError as error:
                if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT) and len(found) > 1:
                    continue  # `localhost` has an IPv6 address also on machines without IPv6
                raise
            opened.setblocking(False)
            self._sockets.append(opened)
        return self._sockets[0].getsockname()[:2]  # type: ignore[no-any-return]

    async def accept(self) -> None:
        """Accept connections. Never returns."""
        try:
            await asyncio.gather(*map(self._accept, self._sockets))
        finally:
            for each in self._sockets:
                each.close()
            for task in self._connections:
                task.cancel()

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            try:
                client, _ = await asyncio.get_running_loop().sock_accept(listening)
            except OSError as error:  # too many open files
                log.warning("The voter cannot accept a connection: %s", error.strerror)
                await asyncio.sleep(ACCEPT_PAUSE_S)
                continue
            if len(self._connections) >= CONNECTIONS_MAX:
                idle = next(iter(self._connections))
                del self._connections[idle]
                idle.cancel()
            task = asyncio.create_task(self._serve(client))
            self._connections[task] = None
            task.add_done_callback(lambda ended: self._connections.pop(ended, None))
            if self._access.tls:
                await asyncio.sleep(HANDSHAKE_PAUSE_S)

    async def _serve(self, client: socket.socket) -> None:
        """Answer the commands of one client until it closes, is idle, or sends something else."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(limit=UNKNOWN_BYTES_MAX)
        protocol = asyncio.StreamReaderProtocol(reader)
        transport: asyncio.Transport | None = None
        deadline: Deadline | None = None
        try:
            self._access.refresh()
            tls = self._access.tls
            transport, _ = await loop.connect_accepted_socket(
                lambda: protocol, client, ssl=tls, ssl_handshake_timeout=LOGIN_S if tls else None
            )
            deadline = Deadline()
            await self._answer(reader, asyncio.StreamWriter(transport, protocol, reader, loop), deadline)
        except (OSError, EOFError, ValueError, TimeoutError, asyncio.LimitOverrunError):
            pass  # it has closed the connection, is silent, or sends something else than commands
        finally:
            if deadline is not None:
                deadline.timer.cancel()
            if transport is None:
                client.close()
            else:
                transport.abort()

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, deadline: Deadline) -> None:
        known = self._access.open_to_anyone
        own: Any = asyncio.current_task()
        clock = asyncio.get_running_loop().time
        login_ends_s = deadline.at_s

        def allow(seconds: float) -> None:
            deadline.at_s = clock() + seconds if known else login_ends_s

        while True:
            allow(IDLE_S)
            line = await reader.readuntil(b"\r\n")
            allow(LOGIN_S)
            name, *arguments = await self._read_command(line, reader, BYTES_MAX if known else UNKNOWN_BYTES_MAX)
            command = name.decode(errors="replace").upper()
            if command == "AUTH":
                known = self._access.open_to_anyone or self._access.accepts(arguments[-1] if arguments else b"")
                reply: Any = b"OK" if known else CommandError("WRONGPASS this is not the password of the voters")
            elif not known:
                reply = CommandError("NOAUTH this voter needs a password")
            else:
                allow(IDLE_S)
                reply = await self._reply(command, arguments)
                if self._connections.pop(own, 0) is None:
                    self._connections[own] = None  # the last one that is closed
            if writer.is_closing():
                return
            writer.write(encode_reply(reply))
            allow(LOGIN_S)
            await writer.drain()
            await asyncio.sleep(0)  # a client that sends many commands at once must not keep out the others

    async def _reply(self, command: str, arguments: list[bytes]) -> Any:
        try:
            return await self._run(command, arguments)
        except CommandError as error:
            return error
        except ValueError:
            return CommandError(f"ERR {command} has a wrong argument")

    async def _read_command(self, line: bytes, reader: asyncio.StreamReader, bytes_max: int) -> list[bytes]:
        """Read one command: `*2`, `$4`, `AUTH`, `$6`, `secret`, each with CRLF. Raises ValueError if it is none.

        `line` is the first of these.
        """
        command = []
        for _ in range(_length(line, b"*", ARGUMENTS_MAX)):
            length = _length(await reader.readuntil(b"\r\n"), b"$", bytes_max)
            if length > LARGE_BYTES:
                async with self._large:
                    argument = await reader.readexactly(length + 2)
            else:
                argument = await reader.readexactly(length + 2)
            command.append(argument[:-2])
        if not command:
            raise ValueError("an empty command")
        return command


def _length(line: bytes, mark: bytes, most: int) -> int:
    if line[:1] != mark or len(line) > LINE_BYTES_MAX or not line[1:-2].isdigit() or int(line[1:-2]) > most:
        raise ValueError("not a command of Redis")
    return int(line[1:-2])


def encode_reply(reply: Any) -> bytes:
    """Encode a reply: a list, a number, text, or an error."""
    if isinstance(reply, CommandError):
        return b"-%b\r\n" % " ".join(str(reply).split()).encode()
    if isinstance(reply, list):
        return b"*%d\r\n" % len(reply) + b"".join(map(encode_reply, reply))
    if isinstance(reply, int):
        return b":%d\r\n" % reply
    data = reply.encode() if isinstance(reply, str) else reply
    return b"$%d\r\n%b\r\n" % (len(data), data)
