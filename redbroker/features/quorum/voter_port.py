"""The connections of a voter's port. They use the protocol of Redis (RESP2).

A client that is slow, sends too much or never logs in must not delay the leader of the voters. So memory, time and the
number of connections are limited, and if there are too many, the one that was idle for longest is closed.
"""

import asyncio
import errno
import logging
import socket
from collections.abc import Awaitable, Callable
from typing import Any

from redbroker.base.background import start_own_task
from redbroker.base.backoff import Backoff
from redbroker.base.ports import open_port
from redbroker.engine.redis.connection_errors import VOTER_WRONG_PASSWORD
from redbroker.features.quorum.port_access import PortAccess

log = logging.getLogger(__name__)

ARGUMENTS_MAX = 8
BYTES_MAX = 1_048_576
"""Most bytes of one argument: the state of about 2,000 shards."""
LARGE_BYTES = 65_536
LARGE_MAX = 8
"""So many clients may send a large argument at the same time."""
ANONYMOUS_BYTES_MAX = 1_024
"""Most bytes of one argument before the client has logged in."""
LINE_BYTES_MAX = 32
"""Most bytes of a length, such as `$1048576`."""
CONNECTIONS_MAX = 256
LOGIN_S = 5.0
"""Most time for a TLS handshake, for a login, and for the rest of a command that has begun."""
IDLE_S = 60.0
ACCEPT_BACKOFF_S = 0.1
HANDSHAKE_GAP_S = 0.002
"""A TLS handshake takes about half of this time, and must not delay the heartbeats."""


class CommandError(Exception):
    """An error that the voter sends to its client as the reply to a command."""


class Deadline:
    """Cancels the task that has created it when the time `expires_s` has passed. The task may change that time.

    A new timer for each wait would cost more than a command. So a single timer checks `expires_s` when it is due, and
    at least every `LOGIN_S`. If the time is moved to before the next check, the cancellation comes late.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._task: Any = asyncio.current_task()
        self.expires_s = self._loop.time() + LOGIN_S
        self.timer = self._loop.call_at(self.expires_s, self._check)

    def _check(self) -> None:
        """Cancel the task if the deadline has passed. Otherwise check again at the deadline, or after `LOGIN_S`."""
        left_s = self.expires_s - self._loop.time()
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
        self._large_argument_slots = asyncio.Semaphore(LARGE_MAX)

    def listen(self, host: str, port: int) -> tuple[str, int]:
        """Open the port at all addresses of a host, and return the first. Raises OSError."""
        address_infos = socket.getaddrinfo(host or "::", port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        for *_, address in address_infos:
            try:
                listening = open_port(str(address[0]), port, backlog=1_024)
            except OSError as error:
                if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT) and len(address_infos) > 1:
                    continue  # `localhost` has an IPv6 address also on machines without IPv6
                raise
            listening.setblocking(False)
            self._sockets.append(listening)
        return self._sockets[0].getsockname()[:2]  # type: ignore[no-any-return]

    async def accept(self) -> None:
        """Accept connections until this is cancelled. Then close the port and all connections."""
        try:
            await asyncio.gather(*map(self._accept, self._sockets))
        finally:
            for listening in self._sockets:
                listening.close()
            for task in self._connections:
                task.cancel()

    async def _accept(self, listening: socket.socket) -> None:
        """Start a task for each connection to one socket. At `CONNECTIONS_MAX`, close the one idle for longest."""
        backoff = Backoff(ACCEPT_BACKOFF_S)
        while True:
            try:
                client, _ = await asyncio.get_running_loop().sock_accept(listening)
            except OSError as error:  # too many open files
                log.warning("The voter cannot accept a connection: %s", error.strerror)
                await backoff.sleep()
                continue
            if len(self._connections) >= CONNECTIONS_MAX:
                longest_idle = next(iter(self._connections))
                del self._connections[longest_idle]
                longest_idle.cancel()
            task = start_own_task(self._serve(client))
            self._connections[task] = None
            task.add_done_callback(lambda ended: self._connections.pop(ended, None))
            if self._access.tls:
                await asyncio.sleep(HANDSHAKE_GAP_S)

    async def _serve(self, client: socket.socket) -> None:
        """Serve one client, after a TLS handshake if the port needs one, and close its connection at the end."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(limit=ANONYMOUS_BYTES_MAX)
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
            writer = asyncio.StreamWriter(transport, protocol, reader, loop)
            await self._serve_commands(reader, writer, deadline)
        except OSError, EOFError, ValueError, TimeoutError, asyncio.LimitOverrunError:
            pass  # it has closed the connection, is silent, or sends something else than commands
        finally:
            if deadline is not None:
                deadline.timer.cancel()
            if transport is None:
                client.close()
            else:
                transport.abort()

    async def _serve_commands(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, deadline: Deadline
    ) -> None:
        """Read commands and write their replies, until the connection closes or `deadline` cancels this task.

        Until the client has logged in, only AUTH is allowed, arguments must be small, and the deadline does not move.
        """
        logged_in = self._access.open_to_anyone
        task: Any = asyncio.current_task()
        clock = asyncio.get_running_loop().time
        login_ends_s = deadline.expires_s

        def set_timeout(seconds: float) -> None:
            """Move the deadline to `seconds` from now. Before the login, it stays at the end of the time to log in."""
            deadline.expires_s = clock() + seconds if logged_in else login_ends_s

        while True:
            set_timeout(IDLE_S)
            line = await reader.readuntil(b"\r\n")
            set_timeout(LOGIN_S)
            bytes_max = BYTES_MAX if logged_in else ANONYMOUS_BYTES_MAX
            name, *arguments = await self._read_command(line, reader, bytes_max)
            command = name.decode(errors="replace").upper()
            if command == "AUTH":
                password = arguments[-1] if arguments else b""
                logged_in = self._access.open_to_anyone or self._access.accepts(password)
                reply: Any = b"OK" if logged_in else CommandError(VOTER_WRONG_PASSWORD)
            elif not logged_in:
                reply = CommandError("NOAUTH this voter needs a password")
            else:
                set_timeout(IDLE_S)
                reply = await self._run_command(command, arguments)
                if task in self._connections:  # move it to the end: it is the last to be closed for being idle
                    del self._connections[task]
                    self._connections[task] = None
            if writer.is_closing():
                return
            writer.write(encode_reply(reply))
            set_timeout(LOGIN_S)
            await writer.drain()
            await asyncio.sleep(0)  # a client that sends many commands at once must not keep out the others

    async def _run_command(self, command: str, arguments: list[bytes]) -> Any:
        """Run a command, and return its reply. An error is returned as a `CommandError`, not raised."""
        try:
            return await self._run(command, arguments)
        except CommandError as error:
            return error
        except ValueError:
            return CommandError(f"ERR {command} has a wrong argument")

    async def _read_command(self, line: bytes, reader: asyncio.StreamReader, bytes_max: int) -> list[bytes]:
        """Read the rest of a command, and return its name and arguments. Raises ValueError if it is invalid or too big.

        A command is `*2`, `$4`, `AUTH`, `$6`, `secret`, each with CRLF. `line` is the first of these, already read.
        """
        command = []
        argument_count = _parse_length(line, prefix=b"*", maximum=ARGUMENTS_MAX)
        for _ in range(argument_count):
            length_line = await reader.readuntil(b"\r\n")
            length = _parse_length(length_line, prefix=b"$", maximum=bytes_max)
            if length > LARGE_BYTES:
                async with self._large_argument_slots:
                    argument = await reader.readexactly(length + 2)
            else:
                argument = await reader.readexactly(length + 2)
            command.append(argument[:-2])  # without CRLF
        if not command:
            raise ValueError("an empty command")
        return command


def _parse_length(line: bytes, prefix: bytes, maximum: int) -> int:
    """Return the number in a line such as `$6` with CRLF. Raises ValueError for another line, or above `maximum`."""
    digits = line[1:-2]
    if line[:1] != prefix or len(line) > LINE_BYTES_MAX or not digits.isdigit() or int(digits) > maximum:
        raise ValueError("not a command of Redis")
    return int(digits)


def encode_reply(reply: Any) -> bytes:
    """Encode a reply in RESP2: a list, a number, a string, bytes, or a `CommandError`."""
    if isinstance(reply, CommandError):
        single_line = " ".join(str(reply).split())
        return b"-%b\r\n" % single_line.encode()
    if isinstance(reply, list):
        return b"*%d\r\n" % len(reply) + b"".join(map(encode_reply, reply))
    if isinstance(reply, int):
        return b":%d\r\n" % reply
    data = reply.encode() if isinstance(reply, str) else reply
    return b"$%d\r\n%b\r\n" % (len(data), data)
