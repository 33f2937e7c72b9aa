"""The commands to one Redis node, in order, over any number of lost connections.

While the connection is open, `pipeline.submit` is `connection.submit`, so no code runs in between. While it is closed,
commands wait in a queue until the node is back, their slots move to another node, or their retries end
(`storage_retry_ms`). If a connection is lost, the commands without a reply are sent again first: all our writes are
idempotent. Commands with `once` fail instead, because it is unknown whether they have run.

If a script fails for good, later ones for the same log fail too. A producer that is new there may begin with any
sequence number: if only its second batch was stored, the first one would be out of order forever.

A timer enforces the timeouts:

    after storage_timeout_ms        a command without a reply fails; a connection that received nothing is closed
    after a tenth of it             the storage checks whether the node was replaced, and `FailFastCommand`s fail

From then on new `FailFastCommand`s fail at once, until the node replies. They also fail while the connection is closed
for that long. So a node that hangs delays only reads of its own partitions. If a node does reply, it is slow. For the
next `storage_timeout_ms`, reads wait for it twice as long as it took. Otherwise each would fail just before its reply.
"""

import asyncio
import logging
import ssl
from collections import deque
from collections.abc import Callable, Iterable
from typing import Protocol

import hiredis

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.command import Command, ControlCommand, FailFastCommand
from redbroker.engine.redis.connection import Connection, Owner
from redbroker.engine.redis.connection_errors import ConnectionRejected, classify_connection_errors
from redbroker.engine.redis.target import Target
from redbroker.engine.redis.tls import suggest_tls_fix
from redbroker.engine.storage import Address, Argument, StorageError
from redbroker.metrics import RedisStats
from redbroker.settings.config import Settings

CHECK_S = 0.05
RECONNECT_FIRST_S = 0.02
RECONNECT_LONGEST_S = 1.0
RENEW_GAP_S = 1.0
"""The least time between two connections that are closed because of error replies."""

log = logging.getLogger(__name__)


class Routes(Protocol):
    """What a pipeline needs from the route table."""

    def route(self, command: Command) -> None:
        """Submit a command to the node that serves its slot now."""

    def retry(self, pipeline: Pipeline, command: Command, delay_s: float = 0.0) -> None:
        """Send a command again, in order with the others of its slot."""

    def retry_unanswered(self, command: Command) -> bool:
        """Add a command of a lost connection to its slot's `RetryQueue`. Returns False if there is none."""


class KnownMasters(Protocol):
    """What a pipeline needs from the part that follows the topology."""

    are_several: bool
    replica_counts: dict[Address, int]

    @property
    def silence_max_s(self) -> float: ...

    def refresh_soon(self) -> None:
        """Read the topology again soon."""

    def count_all_clients(self, reason: str) -> None:
        """Count every replication client as a replica from now on, because replicas cannot be recognized."""


class Router(Protocol):
    """What a pipeline needs from the storage. `routing/router.py` implements it."""

    settings: Settings
    stats: RedisStats
    target: Target

    @property
    def routes(self) -> Routes: ...
    @property
    def masters(self) -> KnownMasters: ...

    async def open_connection(self, pipeline: Pipeline) -> Connection:
        """Connect to the pipeline's node, and log in."""

    def handle_rejection(self, pipeline: Pipeline, command: Command, error: hiredis.ReplyError) -> None:
        """Send a rejected command again or end it."""


class Pipeline(Owner):
    """Sends commands to one node, and reconnects."""

    log_level = logging.WARNING
    """The level at which failed and lost connections are logged."""

    def __init__(self, router: Router, address: Address) -> None:
        self.address = address
        self.connection: Connection | None = None
        self.error: Exception | None = None
        self.submit: Callable[[Command], None] = self._enqueue
        """Sends or queues a command. It is replaced when the state changes, so that no command has to check that."""
        self.retired = False
        """Whether the node is no longer a master, or the pipeline was closed. It does not connect again."""
        self._router = router
        self._loop = asyncio.get_running_loop()
        self._pending_max = router.settings.storage_pending_max
        self._retry_s = router.settings.storage_retry_ms / 1000
        self._timeout_s = router.settings.storage_timeout_ms / 1000
        self._queue: deque[Command] = deque()
        self._connect_task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._next_expiry_s = float("inf")  # the earliest retry deadline of a queued command
        self._hangs_since_s: float | None = None  # None unless the node has been silent for too long
        self._closed_since_s = self._loop.time()
        self._next_renewal_s = 0.0
        self._fail_fast_s = min(self._timeout_s / 10, self._retry_s)
        # After a node has recovered from a hang: the longer timeout of reads, and until when it applies.
        self._slow_node_timeout_s = 0.0
        self._slow_node_until_s = 0.0

    def __repr__(self) -> str:
        state = "disconnected"
        pending = 0
        if self.connection is not None:
            state = "connected" if self._hangs_since_s is None else "silent"
            pending = len(self.connection.pending)
        retired = ", retired" if self.retired else ""
        return f"<{type(self).__name__} {self.address}: {state}{retired}, {pending} pending, {len(self._queue)} queued>"

    # --- connected -------------------------------------------------------------------------------------------

    @property
    def silence_max_s(self) -> float:
        """How long the connection may stay without a PING while the process is idle; otherwise 0."""
        return self._router.masters.silence_max_s

    def connect(self) -> asyncio.Task[None]:
        """Start to connect, if that has not begun. The task ends when the pipeline is connected or retired."""
        if self._connect_task is None or self._connect_task.done():
            self._connect_task = start_own_task(self._connect())
        return self._connect_task

    async def _connect(self) -> None:
        """Try to connect, with backoff, until the pipeline is connected or retired."""
        backoff = Backoff(RECONNECT_FIRST_S, RECONNECT_LONGEST_S, jitter=(0.5, 1.0))
        while self.connection is None and not self.retired:
            try:
                self._use_connection(await self._router.open_connection(self))
            except Exception as error:  # also an unexpected one: the next attempt may succeed
                # After a lost connection, a reason such as a wrong password or a full server must be logged, too.
                has_reason = isinstance(error, StorageError | ConnectionRejected | ssl.SSLError)
                if self.error is None or (has_reason and str(error) != str(self.error)):
                    log.log(self.log_level, "Cannot connect to Redis %s: %s", self.address, _describe_error(error))
                self.error = error
                self._router.masters.refresh_soon()
                await backoff.sleep()

    def _use_connection(self, connection: Connection) -> None:
        """Send commands over a new connection from now on, beginning with the queued ones."""
        if connection.closed.is_set():
            raise ConnectionError("closed by the server")
        if self.error is not None:
            log.log(min(self.log_level, logging.INFO), "Connected to Redis %s again", self.address)
        self._router.stats.connected += 1
        self.connection = connection
        self.error = None
        self._hangs_since_s = None
        self._send = self._start_sending(connection)
        self.submit = self._send  # during a hang, `submit` is replaced, and later restored from `_send`
        self.reroute()  # submits the queued commands

    def _start_sending(self, connection: Connection) -> Callable[[Command], None]:
        """Prepare a new connection, and return the function that submits commands to it."""
        return connection.submit

    def send_control(self, *arguments: Argument) -> ControlCommand | None:
        """Send a control command in order with the others. Returns None without a connection."""
        if self.connection is None:
            return None
        command = ControlCommand(self._loop, *arguments)
        self.submit(command)
        return command

    def submit_asking(self, command: Command) -> None:
        """Send a command that another node has redirected here with ASK, preceded by ASKING as Redis requires.

        If there is no connection yet, start to connect, and retry the command after a short delay.
        """
        if self.send_control("ASKING") is None:
            self.connect()
            self._router.routes.retry(self, command, RECONNECT_FIRST_S)
        else:
            self.submit(command)

    def rejected(self, command: Command, error: hiredis.ReplyError) -> None:
        """Pass a command whose reply is an error to the router, which sends it again or fails it."""
        self._router.handle_rejection(self, command, error)

    def renew_connection(self, reason: str) -> None:
        """Replace the connection by a new one, when the commands that were sent so far have their replies.

        Behind a proxy, an open connection can lead to a server that has failed, while a new one works. The connection
        stays if a command that must not run twice is waiting then, because its result would be lost.
        """
        connection = self.connection
        if connection is None or self._loop.time() < self._next_renewal_s:
            return

        def close_if_safe(_: object) -> None:
            if connection is not self.connection or self._loop.time() < self._next_renewal_s:
                return
            waiting = [command for command in self._list_unanswered(connection) if not command.done()]
            if any(command.once and not isinstance(command, ControlCommand) for command in waiting):
                return
            self._next_renewal_s = self._loop.time() + RENEW_GAP_S
            connection.abort(ConnectionError(f"this process has closed it, to try a new one. {reason}"))

        if ping := self.send_control("PING"):
            ping.add_done_callback(close_if_safe)

    def flush(self) -> None:
        """Write the submitted commands now."""
        if self.connection is not None:
            self.connection.flush()

    # --- not connected ---------------------------------------------------------------------------------------

    def _enqueue(self, command: Command) -> None:
        """Queue a command until there is a connection, and start to connect. This is `submit` while disconnected.

        The command fails instead if the pipeline is retired, if the queue is full, or if it is a `FailFastCommand` and
        the connection has been closed for too long.
        """
        if self.retired:
            command.fail(
                ErrorCode.NOT_LEADER_OR_FOLLOWER, f"This process has closed its connection to Redis {self.address}."
            )
        elif len(self._queue) >= self._pending_max:
            command.fail_queue_full()
        elif self._should_fail_fast(command) and self._closed_since_s + self._fail_fast_s <= self._loop.time():
            self.connect()
            self._fail_unreachable(command)
        else:
            self._set_retry_deadline(command)
            self._queue.append(command)
            self.connect()
            self.sending()  # starts the timer that checks the deadlines

    def _set_retry_deadline(self, command: Command) -> None:
        """Set the time at which a command's retries end, unless it has one. Make sure that the timer notices it."""
        if command.retry_until_s is None:
            limit_s = self._fail_fast_s if self._should_fail_fast(command) else self._retry_s
            command.retry_until_s = self._loop.time() + limit_s
        self._next_expiry_s = min(self._next_expiry_s, command.retry_until_s)

    def _should_fail_fast(self, command: Command) -> bool:
        """Return whether a command should fail early if this node is down.

        That is so for a read that goes to several masters at once, because it would delay the results of the others.
        With a single master there are no others, so the read waits like any command.
        """
        return isinstance(command, FailFastCommand) and self._router.masters.are_several

    def lost(self, connection: Connection, error: Exception) -> None:
        """Handle a lost connection: queue the commands that may be sent again, fail the others, and reconnect."""
        if connection is not self.connection:  # lost during its login
            super().lost(connection, error)
            return
        self._check_recovery(connection)  # a reply since the last check ends a hang
        self.connection = None
        self.error = error
        # A node that hung has been unavailable since its silence began. Reads that fail fast count from this time.
        self._closed_since_s = self._loop.time() if self._hangs_since_s is None else self._hangs_since_s
        if not self.retired:
            self._router.stats.lost += 1
        self.submit = self._enqueue
        level = logging.DEBUG if self.retired else self.log_level
        log.log(level, "The connection to Redis %s was lost: %s", self.address, error)
        self._requeue_or_fail(self._take_unanswered(connection), error)
        self._router.masters.refresh_soon()
        if self.retired:  # no longer a master, so other nodes get the queued commands
            self.reroute()
        else:
            self.connect()
            self.sending()  # starts the timer that checks the deadlines

    def _requeue_or_fail(self, commands: Iterable[Command], error: Exception) -> None:
        """Put the unanswered commands of a lost connection at the front of the queue, or fail them.

        A command fails if it must not run twice, if it has timed out, or if an earlier script with the same first key
        (`ordered_by`) has failed: no batch may be stored without the one before it. If other commands of its slot are
        being retried, it joins their `RetryQueue` instead. Control commands get `error` as their result.
        """
        requeued: list[Command] = []
        failed_keys: set[bytes] = set()
        for command in commands:
            if isinstance(command, ControlCommand):
                command.receive(error)
                continue
            key = command.ordered_by
            if command.done():
                has_failed = not command.cancelled() and command.exception() is not None
                if has_failed and key:
                    failed_keys.add(key)
            elif command.once or self._has_timed_out(command) or key in failed_keys:
                message = f"The connection to Redis {self.address} was lost before its reply."
                command.fail(ErrorCode.REQUEST_TIMED_OUT, message)
                if not command.once and key:
                    failed_keys.add(key)
            else:
                command.may_have_run = True
                self._set_retry_deadline(command)
                if not self._router.routes.retry_unanswered(command):
                    requeued.append(command)
        self._queue.extendleft(reversed(requeued))

    def _take_unanswered(self, connection: Connection) -> Iterable[Command]:
        """Return the commands that are left without a result when a connection ends, oldest first."""
        return self._list_unanswered(connection)

    def _list_unanswered(self, connection: Connection) -> Iterable[Command]:
        """Return the commands that wait for a reply on a connection, oldest first."""
        return connection.pending

    def _has_timed_out(self, command: Command) -> bool:
        """Return whether a command has used up `storage_timeout_ms`, or will before the next check of the timer."""
        age_s = self._loop.time() - command.created_s
        return age_s >= self._timeout_s - CHECK_S

    def reroute(self) -> None:
        """Submit queued commands to the nodes that serve their slots now. That can be this one."""
        commands = self._queue
        self._queue = deque()
        for command in commands:
            if not command.done():
                self._router.routes.route(command)

    def reroute_if_closed(self) -> None:
        """Route the queued commands again if there is no connection: a new topology may give them another node."""
        if self.connection is None and self._queue:
            self.reroute()

    # --- timeouts --------------------------------------------------------------------------------------------

    def sending(self) -> None:
        """Start the timer that checks the timeouts, unless it runs. It runs as long as commands are pending."""
        if self._timer is None:
            self._timer = self._loop.call_later(CHECK_S, self._check_timeouts)

    def _check_timeouts(self) -> None:
        """Fail the queued and pending commands whose time is up, and start the timer again if commands remain."""
        self._timer = None
        now = self._loop.time()
        if self._queue:  # there is no connection, so a failover may have replaced the node
            self._router.masters.refresh_soon()
        if self._queue and (self._queue[0].done() or self._next_expiry_s <= now):
            self._expire_queued(now)
        if self.connection is not None:
            self._expire_pending(self.connection, now)
        if self._has_commands():
            self.sending()

    def _expire_queued(self, now: float) -> None:
        """Fail the queued commands whose retries have ended, and drop those that have ended otherwise.

        Later scripts with the same first key (`ordered_by`) fail too, so that no batch is stored without the one before
        it. `_is_starting` lets all commands wait for a pipeline's first connection.
        """
        queued = self._queue
        self._queue = deque()
        failed_keys: set[bytes] = set()
        self._next_expiry_s = float("inf")
        for command in queued:
            if command.done():
                continue
            key = command.ordered_by
            may_wait = self._is_starting or (command.retry_until_s or 0) > now
            if may_wait and key not in failed_keys:
                self._set_retry_deadline(command)  # it keeps its deadline; this lowers `_next_expiry_s`
                self._queue.append(command)
                continue
            self._fail_unreachable(command)
            if key is not None:
                failed_keys.add(key)

    @property
    def _is_starting(self) -> bool:
        """Whether queued commands keep waiting for the first connection although their retry deadline has passed.

        It is always False here. `AckedPipeline` overrides it.
        """
        return False

    def _fail_unreachable(self, command: Command) -> None:
        reason = "connecting"
        if self.error is not None:
            reason = _describe_error(self.error)
        message = f"Redis {self.address} is unreachable: {reason}."
        command.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER, message, kind=classify_connection_errors([self.error]))

    def _has_commands(self) -> bool:
        """Return whether any command is queued or waits for its reply."""
        return bool(self._queue or (self.connection is not None and self.connection.pending))

    def _expire_pending(self, connection: Connection, now: float) -> None:
        """Fail the sent commands that have timed out, and react if the node sends nothing.

        After a tenth of `storage_timeout_ms` of silence, reads that go to several masters fail, and the topology is
        read again. After the whole timeout, the connection is closed. If the node is no longer a master (`retired`),
        its connection is closed after that tenth already, or as soon as no command is pending.
        """
        self._check_recovery(connection)
        # This includes commands that would time out before the next check. `pending` has the oldest command first.
        expired_if_created_by_s = now - self._timeout_s + CHECK_S
        for command in connection.pending:
            if command.created_s > expired_if_created_by_s:
                break
            if not isinstance(command, ControlCommand):
                command.fail(ErrorCode.REQUEST_TIMED_OUT, f"Redis {self.address} did not reply in storage_timeout_ms.")
        if not connection.pending:
            if self.retired:
                connection.abort(ConnectionError("no longer a master"))
            return
        silent_since_s = max(connection.last_reply_s, connection.pending[0].created_s)
        silent_s = now - silent_since_s
        if self._hangs_since_s is None and silent_s >= self._hang_timeout_s and self._router.masters.are_several:
            self._fail_reads(connection, silent_since_s)
        if silent_s >= self._timeout_s - CHECK_S:
            connection.abort(TimeoutError("no reply in storage_timeout_ms"))
        elif silent_s >= self._timeout_s / 10:
            if self.retired:
                connection.abort(TimeoutError("no reply, and no longer a master"))
            else:
                self._router.masters.refresh_soon()

    # --- a node that hangs -----------------------------------------------------------------------------------

    @property
    def _hang_timeout_s(self) -> float:
        """How long `FailFastCommand`s wait for a node that sends nothing."""
        return self._slow_node_timeout_s if self._loop.time() < self._slow_node_until_s else self._timeout_s / 10

    def _fail_reads(self, connection: Connection, silent_since_s: float) -> None:
        """Mark the node as hanging, and fail its reads that must not delay other masters (`FailFastCommand`s).

        New reads of this kind fail at once, too, until the node replies again. Late replies to failed reads are
        dropped.
        """
        self._hangs_since_s = silent_since_s
        self.submit = self._submit_while_hanging
        for command in connection.pending:
            if isinstance(command, FailFastCommand):
                self._fail_hanging(command)

    def _submit_while_hanging(self, command: Command) -> None:
        """Send a command, but fail a `FailFastCommand` if the node is still silent. This is `submit` during a hang."""
        if self.connection is not None:
            self._check_recovery(self.connection)
        if self._hangs_since_s is not None and isinstance(command, FailFastCommand):
            self._fail_hanging(command)
        else:
            self._send(command)

    def _fail_hanging(self, command: Command) -> None:
        command.fail(ErrorCode.REQUEST_TIMED_OUT, f"Redis {self.address} does not reply.")

    def _check_recovery(self, connection: Connection) -> None:
        """If a node that hung has replied again, stop failing its reads.

        Such a node is slow, and its next reads would each fail just before their reply. So for the next
        `storage_timeout_ms`, reads wait for it twice as long as it was silent.
        """
        if self._hangs_since_s is not None and connection.last_reply_s > self._hangs_since_s:
            self._slow_node_timeout_s = 2 * (connection.last_reply_s - self._hangs_since_s)
            self._slow_node_until_s = self._loop.time() + self._timeout_s
            self._hangs_since_s = None
            self.submit = self._send

    # --- closing ---------------------------------------------------------------------------------------------

    def retire(self) -> None:
        """Stop using a node that serves no slots: send queued commands elsewhere, and close after the last reply."""
        self.retired = True
        if self._connect_task is not None:
            self._connect_task.cancel()
        self.reroute()
        if self.connection is not None and not self.connection.pending:
            self.connection.abort(ConnectionError("no longer a master"))

    async def close(self) -> None:
        """Close at once, and fail all commands."""
        self.retired = True
        if self._timer is not None:
            self._timer.cancel()
        await cancel_and_wait(self._connect_task)
        connection = self.connection
        self.connection = None
        self.submit = self._enqueue
        commands = list(self._queue)
        if connection is not None:
            commands += self._take_unanswered(connection)
        self._queue.clear()
        for command in commands:
            if not (isinstance(command, ControlCommand) or command.done()):
                command.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER, "The storage was closed.")
        if connection is not None:
            await connection.close()


def _describe_error(error: Exception) -> str:
    """Return why a connection has failed, with the fix if it is an error of TLS."""
    if isinstance(error, ssl.SSLError):
        return f"{error}{suggest_tls_fix(error)}"
    return str(error) or "no reply"
