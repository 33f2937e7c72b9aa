"""One connection to a Redis server. Commands are pipelined: they are sent in order, and replies arrive in order.

All commands of one event loop iteration are sent in one write. Replies have the types of RESP2: bytes, int, list, None.

    submit(command) -> pending ---- flush, once per iteration ----> socket
    caller <- command.receive(reply) <- hiredis.Reader <----------- socket
"""

import asyncio
import contextlib
import socket
import ssl
import struct
from collections import deque
from collections.abc import AsyncIterator, Sequence
from typing import Any, cast

import hiredis

from redbroker.base.errors import ErrorCode
from redbroker.base.secret import SecretBytes
from redbroker.base.tracebacks import release_frames
from redbroker.engine.redis.command import Command, ControlCommand, PromptCommand, end_control_commands
from redbroker.engine.redis.connection_errors import (
    VOTER_WRONG_PASSWORD,
    ClosedInHandshake,
    ConnectionRejected,
    NoMaster,
    build_rejection,
    check_availability,
    quote_error,
)
from redbroker.engine.redis.credentials import Login
from redbroker.engine.redis.reply_errors import TRANSIENT, code_of
from redbroker.engine.redis.resp import Segment, join_small
from redbroker.engine.redis.target import Access
from redbroker.engine.redis.tls import NAME_MISMATCH_ERRORS, StorageTls
from redbroker.engine.storage import Address, Argument, StorageError, parse_info

ReplyError = hiredis.ReplyError
"""An error reply, as `Connection.ask` returns it. Other packages do not import hiredis."""
READ_BUFFER_BYTES = 131_072
WRITE_CHUNK_BYTES = 1_048_576
READER_KEPT_BYTES = 1_048_576  # an empty reader keeps so much memory; by default 16 KiB, and it would grow each time
SEGMENTS_PER_WRITE = 512
PROBES_AFTER_S = 30
IDLE_S = 5.0
"""Gateways forget idle connections, some without a reset. Proxies count only commands, and no TCP keep-alives."""
IDENTITY_COMMANDS = (("INFO", "replication"), ("INFO", "server"))
"""The commands whose replies show whether a server is a master, and which one."""
DISCARD_UNSENT = struct.pack("ii", 1, 0)
"""The value of SO_LINGER that discards unsent data, and resets the connection."""
NO_HANDSHAKE_MESSAGE = (
    "no reply. If this port has no TLS: a Redis Cluster needs tls-cluster yes, and another server redis:// in"
    " storage_url"
)
CLOSED_IN_HANDSHAKE_MESSAGE = (
    "the server has closed the connection during the TLS handshake, without a reason. Redis does that at its limit of"
    " connections; fix: check maxclients. If this port has no TLS: a Redis Cluster needs tls-cluster yes, and another"
    " server redis:// in storage_url"
)
RESET_AFTER_HANDSHAKE_MESSAGE = (
    "the server has reset the connection after the TLS handshake; fix: set storage_tls_cert_file and"
    " storage_tls_key_file if Redis needs a client certificate"
)
RESET_ERRORS = (ConnectionResetError, BrokenPipeError)


class CommandRejected(Exception):
    """The server has replied with an error."""


class Owner:
    """Receives the events of a connection: writes, error replies, and its loss.

    Subclasses react to them. This base class is enough for a connection that sends only control commands, which are
    never sent again and get errors as their results.
    """

    @property
    def silence_max_s(self) -> float:
        """How long the connection may stay without a PING, if that is longer than `IDLE_S`."""
        return 0.0

    def sending(self) -> None:
        """Note that the connection writes commands now. A subclass starts to check their timeouts here."""

    def rejected(self, command: Command, error: hiredis.ReplyError) -> None:
        """Handle an error reply to `command`. It is not called for a control command, whose result is the error."""

    def lost(self, connection: Connection, error: Exception) -> None:
        """Handle a closed connection: end its control commands.

        `connection.pending` has the commands without a reply.
        """
        end_control_commands(connection.pending, error)


class Connection(asyncio.BufferedProtocol):
    """An open socket. The reply to a submitted command goes to `command.receive`, or to `owner.rejected`."""

    def __init__(self, owner: Owner, pending_max: int) -> None:
        self.owner = owner
        self.pending: deque[Command] = deque()
        self.last_reply_s = 0.0
        self.server_ids: frozenset[str] = frozenset()
        """The replication id and the run id of the master when this connection was opened. Empty if unknown."""
        self.login: Login = ("", SecretBytes())
        self.first_replies: list[Any] = []
        """The replies to the commands that were sent with the login."""
        self.closed = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._pending_max = pending_max
        self._unsent: list[Segment] = []
        self._has_large_segments = False
        self._flush_scheduled = False
        self._writing_paused = False
        self._idle_timer: asyncio.TimerHandle | None = None
        self._close_reason: Exception | None = None
        self._reader = hiredis.Reader()
        self._reader.setmaxbuf(READER_KEPT_BYTES)
        self._buffer = bytearray(READ_BUFFER_BYTES)
        self._view = memoryview(self._buffer)

    # --- sending ---------------------------------------------------------------------------------------------

    def submit(self, command: Command) -> None:
        """Send a command with the others of this event loop iteration, or at once if it is a lone `PromptCommand`.

        A `PromptCommand` is one whose latency matters. It is written at once if no other command is pending, unless its
        caller will submit another one and flush both (`is_followed`). Any command but a control command fails if
        `storage_pending_max` commands are pending.
        """
        pending = self.pending
        if len(pending) >= self._pending_max and not isinstance(command, ControlCommand):
            command.fail_queue_full()
            return
        pending.append(command)
        payload = command.payload
        if payload.__class__ is bytes:
            self._unsent.append(payload)
        else:  # a list of segments, which avoids copying large arguments
            self._unsent += payload  # type: ignore[arg-type]
            self._has_large_segments = True
        if type(command) is PromptCommand:
            command.is_alone = len(pending) == 1  # then its reply goes to its callback without a delay
            if command.is_alone and not command.is_followed:
                self.flush()
                return
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Write what was submitted, unless the transport's buffer is full."""
        self._flush_scheduled = False
        if self._writing_paused or not self._unsent or self.closed.is_set():
            return
        segments = self._unsent
        self._unsent = []
        self.owner.sending()
        if not self._has_large_segments and len(segments) <= SEGMENTS_PER_WRITE:
            self._transport.write(b"".join(segments))
            return
        self._write_in_chunks(segments)

    def _write_in_chunks(self, segments: list[Segment]) -> None:
        """Write until the transport's buffer is full. `resume_writing` writes the rest."""
        self._has_large_segments = False
        start = 0
        chunk_bytes = 0
        for end, segment in enumerate(segments, 1):
            chunk_bytes += len(segment)
            if chunk_bytes >= WRITE_CHUNK_BYTES or end - start >= SEGMENTS_PER_WRITE or end == len(segments):
                self._transport.writelines(join_small(segments[start:end]))
                start = end
                chunk_bytes = 0
                if self._writing_paused and end < len(segments):  # the write above can call `pause_writing`
                    self._unsent = segments[end:]
                    self._has_large_segments = True
                    return

    def pause_writing(self) -> None:
        """Stop writing. The transport calls this when its buffer is full."""
        self._writing_paused = True

    def resume_writing(self) -> None:
        """Write what has waited. The transport calls this when its buffer has room again."""
        self._writing_paused = False
        self.flush()

    async def ask(self, *commands: Sequence[Argument]) -> list[Any]:
        """Send commands, and return their replies in the same order. They are never sent again.

        Nothing is raised: an error reply, or the error of a lost connection, takes the position of the reply.
        """
        sent = [ControlCommand(self._loop, *arguments) for arguments in commands]
        for command in sent:
            self.submit(command)
        if self.closed.is_set():
            end_control_commands(sent, self._close_reason or ConnectionError("closed by the server"))
        replies = []
        for command in sent:
            replies.append(await command)  # noqa: PERF401
        return replies

    async def request(self, *commands: Sequence[Argument], timeout_s: float) -> list[Any]:
        """Send control commands, and return the replies. Raises `CommandRejected` or OSError for the first error."""
        async with asyncio.timeout(timeout_s):
            replies = await self.ask(*commands)
        for reply in replies:
            if isinstance(reply, hiredis.ReplyError):
                raise CommandRejected(str(reply))
            if isinstance(reply, Exception):
                raise reply
        return replies

    def keep_alive(self) -> None:
        """Keep the connection open from now on: send PING after `IDLE_S` of silence.

        TCP keep-alives are turned on, too. They help while the event loop is blocked.
        """
        with contextlib.suppress(OSError, AttributeError):  # it is closed already, or the system lacks the option
            tcp_socket = self._transport.get_extra_info("socket")
            tcp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            tcp_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBES_AFTER_S)
        self._ping_if_idle()

    def _ping_if_idle(self) -> None:
        """Send PING if nothing is pending and the server has been silent for too long. Schedule the next check.

        The PING keeps gateways and proxies from closing the connection. An idle process allows a longer silence
        (`silence_max_s`).
        """
        if self.closed.is_set():
            return
        delay_s = self.last_reply_s + max(IDLE_S, self.owner.silence_max_s) - self._loop.time()
        if delay_s <= 0:
            if not self.pending:
                self.submit(ControlCommand(self._loop, "PING"))
            delay_s = IDLE_S
        self._idle_timer = self._loop.call_later(min(delay_s, IDLE_S), self._ping_if_idle)

    # --- receiving -------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport of the socket that was just opened."""
        self._transport: asyncio.Transport = transport  # type: ignore[assignment]
        self._transport.set_write_buffer_limits(high=WRITE_CHUNK_BYTES)
        self.last_reply_s = self._loop.time()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer that the transport reads into."""
        return self._view

    def buffer_updated(self, nbytes: int) -> None:
        """Assign each complete reply to the oldest pending command."""
        self.last_reply_s = self._loop.time()
        # This loop runs for each reply, so it looks these up only once.
        gets = self._reader.gets
        popleft = self.pending.popleft
        reply_error = hiredis.ReplyError
        try:
            self._reader.feed(self._buffer, 0, nbytes)  # type: ignore[arg-type]
            while (reply := gets()) is not False:  # False: the next reply is not complete yet
                try:
                    command = popleft()
                except IndexError:
                    self._abort_after_unrequested(reply)
                    return
                if reply.__class__ is reply_error:
                    self._handle_error_reply(command, reply)
                    continue
                try:  # contextlib.suppress takes longer than the call inside
                    command.receive(reply)
                except asyncio.InvalidStateError:
                    continue  # cancelled by its caller
        except hiredis.ProtocolError as error:
            self._abort_after_foreign_data(error)

    def _abort_after_unrequested(self, reply: Any) -> None:
        """Close the connection after a reply without a command. A full server sends its error that early."""
        if isinstance(reply, hiredis.ReplyError):
            self.abort(build_rejection(reply, self.login))
        else:
            self.abort(ConnectionError("not a Redis reply: no command has asked for it"))

    def _abort_after_foreign_data(self, error: hiredis.ProtocolError) -> None:
        """Close the connection to a server that speaks another protocol."""
        self.abort(ConnectionError(f"not a Redis reply: {error}; fix: check that this is the port of Redis"))

    def _handle_error_reply(self, command: Command, error: hiredis.ReplyError) -> None:
        """End a control command with the error as its result. Pass any other command to the owner."""
        if isinstance(command, ControlCommand):
            command.receive(error)
        elif not command.done():
            self.owner.rejected(command, error)

    # --- closing ---------------------------------------------------------------------------------------------

    def connection_lost(self, exc: Exception | None) -> None:
        """Drop what is unsent, and report to the owner that the socket is closed."""
        self._unsent.clear()
        self.closed.set()
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._close_reason = self._close_reason or exc  # for later calls of `ask`
        self.owner.lost(self, self._close_reason or ConnectionError("closed by the server"))

    def abort(self, reason: Exception) -> None:
        """Close the connection at once, and report `reason` to the owner.

        After a timeout, also discard the data that the server has not received yet. Otherwise the kernel would still
        send it. These old commands could then run after the commands of the next connection, and overwrite their
        writes.
        """
        self._close_reason = self._close_reason or reason
        if isinstance(reason, TimeoutError) and not self.closed.is_set():
            self._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, DISCARD_UNSENT)
        self._transport.abort()

    async def close(self) -> None:
        """Close at once, and wait until the owner knows it."""
        self.abort(ConnectionError("closed"))
        await self.closed.wait()


async def open_connection(
    address: Address,
    access: Access,
    owner: Owner | None = None,
    *,
    timeout_s: float,
    pending_max: int = 1_000,
    commands: Sequence[Sequence[Argument]] = (),
    connection_class: type[Connection] = Connection,
    to_master: bool = False,
) -> Connection:
    """Connect to a server, log in, select the database, and return the connection.

    `commands` are sent with the login. Their replies, including errors, are stored in `first_replies`. With
    `to_master`, the server must be a master, and its ids are stored in `server_ids`.

    Raises `StorageError` if the credentials or the database are wrong. Raises OSError if another attempt can succeed:
    after a timeout, for example, or with `to_master` if the address leads to a replica.
    """
    if to_master:
        commands = (*IDENTITY_COMMANDS, *commands)
    connection: Connection | None = None
    try:
        async with asyncio.timeout(timeout_s):
            connection = await _open_socket(address, access, lambda: connection_class(owner or Owner(), pending_max))
            await _log_in(connection, address, access, commands)
            if to_master:
                replication, server = connection.first_replies[: len(IDENTITY_COMMANDS)]
                connection.server_ids = read_master_ids(replication, server)
    except BaseException as error:
        if connection is not None:
            with contextlib.suppress(Exception):
                connection.abort(ConnectionError("login failed"))
        if isinstance(error, StorageError | ConnectionRejected):
            release_frames(error)  # their variables have the reply, in which some servers repeat the password
        if access.tls is not None and connection is not None and isinstance(error, RESET_ERRORS):
            # With TLS 1.3, a server rejects a client after the handshake. Its reset can hide the alert that says why.
            raise TimeoutError(RESET_AFTER_HANDSHAKE_MESSAGE) from None
        if access.tls is not None and isinstance(error, (*RESET_ERRORS, ssl.SSLEOFError)) and connection is None:
            raise ClosedInHandshake(CLOSED_IN_HANDSHAKE_MESSAGE) from None
        if access.tls is not None and isinstance(error, TimeoutError):
            # Without a connection object, the TLS handshake has not finished: the port may have no TLS.
            raise TimeoutError(NO_HANDSHAKE_MESSAGE if connection is None else "") from None
        raise
    if address.port:  # a unix socket has port 0
        connection.keep_alive()
    return cast(Connection, connection)


async def _log_in(
    connection: Connection, address: Address, access: Access, commands: Sequence[Sequence[Argument]]
) -> None:
    """Send the login and `commands` in one round trip. Store the replies to `commands` in `first_replies`.

    Raises `StorageError` if the login is rejected, and OSError if the server cannot serve this connection now.
    """
    connection.login = await access.login()
    login_commands = _build_login_commands(access, connection.login)
    replies = await connection.ask(*login_commands, *commands)
    for arguments, reply in zip(login_commands, replies, strict=False):
        check_login(address, access, connection.login, arguments[0], reply)
    for reply in replies:
        check_availability(reply, connection.login)
    # The server has replied to the first command with an error, and has then closed the connection.
    if isinstance(replies[0], hiredis.ReplyError) and len(replies) > 1 and isinstance(replies[1], OSError):
        raise build_rejection(replies[0], connection.login)  # that error says more than the closed socket
    connection.first_replies = replies[len(login_commands) :]


@contextlib.asynccontextmanager
async def connected(
    address: Address, access: Access, timeout_s: float, first_commands: Sequence[Sequence[Argument]] = ()
) -> AsyncIterator[Connection]:
    """Open a connection for control commands, until the block ends. `first_commands` are sent with the login."""
    connection = await open_connection(address, access, timeout_s=timeout_s, commands=first_commands)
    try:
        yield connection
    finally:
        await connection.close()


async def _open_socket(address: Address, access: Access, factory: Any) -> Any:
    """Connect by TCP, TLS or unix socket, and return the connection that `factory` has created."""
    loop = asyncio.get_running_loop()
    if not address.port:
        transport, protocol = await loop.create_unix_connection(factory, address.host)
        # The default buffer of a unix socket (208 KiB) is smaller than one command with large batches. Redis would then
        # wait for this process in the middle of a command. The kernel limits the size to net.core.wmem_max.
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, WRITE_CHUNK_BYTES)
        return protocol
    if access.tls is None:
        _, protocol = await loop.create_connection(factory, address.host, address.port)
        return protocol
    return await _open_tls(address, access.tls, factory)


async def _open_tls(address: Address, tls: StorageTls, factory: Any) -> Any:
    """Connect with TLS, and return the connection that `factory` has created.

    The server's certificate may be valid for one of several names, but a handshake checks only one. So after a name
    mismatch, this connects again with the next name. Raises the last error if no name is left.
    """
    loop = asyncio.get_running_loop()
    context = tls.context()
    names = tls.list_valid_names(address.host)
    while True:
        name = names.pop(0)
        try:
            _, protocol = await loop.create_connection(factory, *address, ssl=context, server_hostname=name)
        except ssl.SSLCertVerificationError as error:
            if not names or error.verify_code not in NAME_MISMATCH_ERRORS:
                raise
        else:
            tls.remember_valid_name(address.host, name)
            return protocol


def _build_login_commands(access: Access, login: Login) -> list[tuple[Argument, ...]]:
    """Return the first commands of a connection: AUTH and SELECT if they are needed, and CLIENT SETNAME."""
    commands: list[tuple[Argument, ...]] = []
    if any(login):  # a user or a password is set
        commands.append(build_auth_command(login))
    if access.database:
        commands.append(("SELECT", access.database))
    commands.append(("CLIENT", "SETNAME", "redbroker"))
    return commands


def build_auth_command(login: Login) -> tuple[Argument, ...]:
    """Return the AUTH command for a login. An open connection can send it again."""
    username, password = login
    if username:
        return ("AUTH", username, password)
    return ("AUTH", password)


def check_login(address: Address, access: Access, login: Login, command: Argument, reply: Any) -> None:
    """Raise an error if the reply to a login command shows that the connection cannot be used.

    That is `StorageError` for a wrong login or database, and OSError if the connection was lost or the server
    cannot serve it now. A rejected CLIENT SETNAME does not matter.

    An unknown error of AUTH counts as a wrong login, because proxies have their own words for that.
    """
    if not isinstance(reply, Exception):
        return
    if not isinstance(reply, hiredis.ReplyError):
        raise reply
    check_availability(reply, login)
    error_message = str(reply)
    if command != "CLIENT" and code_of(error_message) in TRANSIENT:
        raise build_rejection(reply, login)
    if command == "AUTH" and access.optional and "without any password configured" in error_message:
        return  # the user has not configured this password, and the server needs none
    if command == "AUTH" or error_message.startswith("NOAUTH"):
        if access.credentials is not None:
            access.credentials.expire()  # the next connection asks the provider for a new login
        message = _explain_login_error(address, access, login, error_message)
        raise StorageError(ErrorCode.CLUSTER_AUTHORIZATION_FAILED, message)
    if command == "SELECT":
        message = f"Redis at {address} rejected the database in storage_url: {error_message}."
        raise StorageError(ErrorCode.INVALID_CONFIG, message)


def _explain_login_error(address: Address, access: Access, login: Login, error_message: str) -> str:
    """Return the message for a failed AUTH, with its fix. It quotes an error that Redis itself does not use."""
    for_voters = access.setting == "storage_voters_password_file"
    if error_message == VOTER_WRONG_PASSWORD:
        if for_voters:
            return f"The voter {address} has another password: check {access.source}."
        return f"{address} is a voter, but no Redis server. fix: name the ports of the Redis servers"
    if error_message.startswith("NOAUTH"):
        return f"Redis at {address} needs a password: set {access.setting}, or write it in storage_url."
    if "without any password configured" in error_message:
        if for_voters:  # a voter without a password accepts any
            return f"{address} is no voter, but a Redis server. fix: name the ports of the voters"
        return f"Redis at {address} has no password for the default user: set one there, or none in {access.source}."
    if not error_message.startswith("WRONGPASS"):
        quote = quote_error(error_message, login)
        return f"Redis at {address} does not accept AUTH: {quote}; fix: check its address, and {access.source}."
    if access.credentials is not None:
        return f"Redis at {address} rejected the login of the credential_provider: check its user, and its permissions."
    if access.username and not access.password:
        # The user is not named: in `redis://secret@host`, it is a password by mistake.
        url_hint = "In a URL, a password follows a colon: USER:PASSWORD@HOST, or :PASSWORD@HOST"
        if access.password_file is None:
            return f"Redis at {address} rejected a user without a password: set {access.setting}. {url_hint}."
        return (
            f"Redis at {address} rejected the password of the user, or the user is off: check the user's name, and"
            f" {access.source}. {url_hint}."
        )
    user = f"user {access.username}" if access.username else "default user"
    return f"Redis at {address} rejected the password of the {user}, or the user is off: check {access.source}."


def read_master_ids(replication: Any, server: Any) -> frozenset[str]:
    """Return the replication id and the run id of a master, from its replies to INFO replication and INFO server.

    If a reply is an error, its id is left out. Raises NoMaster if the server is a replica.

    Callers compare such sets to notice that an address leads to another server. A running server can change its
    replication id, but not its run id. So two sets without a common id are from different servers.
    """
    replication_info = parse_info(replication) if isinstance(replication, bytes) else {}
    server_info = parse_info(server) if isinstance(server, bytes) else {}
    if replication_info and replication_info.get("role") != "master":
        raise NoMaster("is a replica, its master is needed")
    ids = {replication_info.get("master_replid", ""), server_info.get("run_id", "")}
    return frozenset(ids - {""})
