"""Commands on their way to Redis. A command is also the future of its reply."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from redbroker.base.errors import ErrorCode, ErrorKind, KafkaError
from redbroker.engine.redis.resp import CRLF, Payload, ScriptPrefix, encode
from redbroker.engine.storage import Argument, PendingReply

INSPECTING_COMMANDS = frozenset({b"CLUSTER", b"CONFIG", b"HSCAN", b"INFO", b"MEMORY", b"ROLE", b"SCAN", b"WAIT"})
"""Commands that look at the server. Managed services forbid some of them, each in its own words."""
SCRIPTS_OF_SEVERAL_SLOTS = frozenset({"open_new_partitions", "read_leader_epochs", "register_appended"})
"""A proxy may reject these, also in its own words. Their callers then make calls with one slot each."""


class Command(PendingReply):
    """One command, with all that is needed to send it again."""

    # What every command sets has a slot. The rest is rare and is stored in the dict that futures have.
    __slots__ = ("created_s", "payload", "prefix", "slot")

    created_s: float
    """Time on the event loop's clock, as all times here."""
    payload: Payload
    prefix: ScriptPrefix | None
    """Set for scripts: the start of `payload`."""
    slot: int
    """The hash slot, also on a single server: that can become a cluster while the command waits."""
    attempts: int = 0
    """How often it was sent again."""
    once: bool = False
    """Whether the command must never be sent a second time."""
    retry_until_s: float | None = None
    """The end of its retries; None until something fails."""

    # The connection calls this with the reply, unless that is an error. Subclasses replace it.
    receive = asyncio.Future.set_result

    def fail(self, code: ErrorCode, message: str, *, kind: ErrorKind = "") -> None:
        """End the command with an error, unless it has ended already or its caller has cancelled it.

        The exception counts as retrieved, so asyncio does not log it. Callers often await only the first of several
        commands that fail together, or leave after a timeout.
        """
        if not self.done():
            self.set_exception(KafkaError(code, message, kind=kind))
            self.exception()  # marks it as retrieved

    def fail_queue_full(self) -> None:
        """End the command with an error because too many commands wait for Redis.

        The error is REQUEST_TIMED_OUT, because Kafka clients then back off and try again. NOT_LEADER_OR_FOLLOWER would
        make them all request metadata at once, which adds load.
        """
        self.fail(ErrorCode.REQUEST_TIMED_OUT, "Too many commands wait for Redis (storage_pending_max).")

    @property
    def may_be_forbidden(self) -> bool:
        """Whether its caller expects that some servers never accept it, and copes with that."""
        if self.prefix is not None:
            return self.prefix.script.is_joined or self.prefix.script.name in SCRIPTS_OF_SEVERAL_SLOTS
        head = self.payload if isinstance(self.payload, bytes) else bytes(self.payload[0])
        _argument_count, _name_length, name, _ = head.split(CRLF, 3)
        return name in INSPECTING_COMMANDS

    @property
    def ordered_by(self) -> bytes | None:
        """The key that ties this script to later ones: its first key, usually a partition's log.

        If a script fails for good, later scripts with the same key must fail too, so that no batch is stored without
        the one before it. It is None for a command that is no script, because others do not depend on it.
        """
        return self.prefix.keys[0] if self.prefix is not None else None


class FailFastCommand(Command):
    """A read that is sent to several masters at once. It fails soon if its own master hangs or is unreachable."""

    __slots__ = ()

    @property
    def ordered_by(self) -> None:
        """Always None: a read that fails does not make later commands fail."""
        return


class PromptCommand(Command):
    """A command that needs no further iteration of the event loop if it is alone on its connection.

    It is then written at once, and its reply goes directly to `on_done`. In all other cases, also after an error,
    `on_done` is an ordinary callback of this future. So it never runs before the callbacks of earlier commands.
    """

    __slots__ = ("is_alone", "is_followed", "on_done")

    is_alone: bool
    is_followed: bool
    """Whether it is written with the next command, and not at once."""
    on_done: Callable[[PendingReply], object]

    def receive(self, reply: Any) -> None:
        """End the command with `reply` as its result. If it was sent alone, call `on_done` now."""
        if not self.is_alone:
            self.set_result(reply)
            return
        self.remove_done_callback(self.on_done)
        self.set_result(reply)
        try:
            self.on_done(self)
        except Exception as error:  # it must not close the connection
            self.get_loop().call_exception_handler({"message": "An error after a reply of Redis", "exception": error})


class ControlCommand(Command):
    """A command for the connection itself, such as AUTH, ASKING, PING or WAIT.

    It is never sent again. An error reply or a lost connection is its result, not an exception.
    """

    __slots__ = ()

    def __init__(self, loop: asyncio.AbstractEventLoop, *arguments: Argument, payload: Payload = b"") -> None:
        super().__init__(loop=loop)
        self.payload = payload or encode(arguments)
        self.created_s = loop.time()
        self.slot = -1  # it is never routed by a slot
        self.once = True
        self.prefix = None

    def receive(self, reply: Any) -> None:
        """End the command with `reply` as its result, even if that is an exception."""
        if not self.done():
            self.set_result(reply)


def end_control_commands(commands: Iterable[Command], error: Exception) -> None:
    """End the control commands among `commands` with `error` as their result: their connection is lost."""
    for command in commands:
        if isinstance(command, ControlCommand):
            command.receive(error)
