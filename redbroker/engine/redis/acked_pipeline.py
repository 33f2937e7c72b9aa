"""The scripts of acks=all. One WAIT covers all scripts of an event loop iteration.

WAIT counts the replicas that have the writes of its own connection. So scripts and WAIT share one connection, which
sends nothing else. The scripts of one iteration form a group, followed by one WAIT for the most replicas any of them
needs.

    iteration 1:  EVALSHA a  EVALSHA b  WAIT 1 200  ROLE     at most GROUPS_MAX groups are pending; later scripts
    iteration 2:  EVALSHA c             WAIT 1 200  ROLE     wait and form the next group

WAIT counts every client that replicates from the master. ROLE lists them by name, which shows how many are replicas
(see `replicas.py`). If other clients acknowledge too, the next WAIT asks for that many more.

WAIT blocks its connection, so its timeout is `WAIT_SLICE_MS`. Scripts whose replicas have not acknowledged by then
are covered by the next group's WAIT too, until their own timeout.

A master can lose a write and still count its replicas: if it followed another master for a moment and was promoted
again. If WAIT follows its script directly, there is no time for that. Otherwise (the next group's WAIT, or a worker
that was paused) the replication id is read after WAIT. If it has not changed since the connection began, no write was
lost.

WAITAOF is not used: with `appendfsync everysec` it confirms too early, and with a replica it takes a second.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Any

import hiredis

from redbroker.base.background import stop
from redbroker.engine.redis.command import Command, ControlCommand
from redbroker.engine.redis.connection import Connection
from redbroker.engine.redis.pipeline import Pipeline, Router
from redbroker.engine.redis.replicas import Names, count_acked, non_replicas
from redbroker.engine.redis.replicas_in_sync import ReplicasInSync
from redbroker.engine.redis.reply_errors import TRANSIENT, code_of
from redbroker.engine.redis.resp import Payload, encode
from redbroker.engine.storage import Address, parse_info

GROUPS_MAX = 4
WAIT_SLICE_MS = 200
LATE_S = 1.0
"""If a WAIT takes longer, time may have passed between a script and its WAIT."""
NEW_CLIENT_S = 1.0
"""A replication client is new for so long, because a read of the topology that has begun can miss it."""
FORBIDDEN = ("NOPERM", "ERR unknown command")
MOVING = TRANSIENT | {"MOVED"}
"""Errors after which a command may be sent to another node."""


class AckedCommand(Command):
    """A script call whose result is `(reply, number of replicas that have acknowledged)`."""

    __slots__ = ("deadline_s", "names", "pipeline", "replicas", "reply", "waits")

    deadline_s: float
    names: tuple[Names, ...] | None
    """The replicas that can acknowledge it; None: every replication client."""
    pipeline: AckedPipeline
    replicas: int
    """How many must acknowledge."""
    reply: Any
    waits: bool
    """False: there is no replica to wait for."""
    token: ControlCommand  # only in a `ServicePipeline`: reads the token of its shard before it runs
    acked: int = 0
    waited_again: bool = False
    """The WAIT of its own group was not enough."""

    def receive(self, reply: Any) -> None:
        """Keep the script's reply until WAIT has returned. Without replicas to wait for, it is the result."""
        if not self.waits:
            self.set_result((reply, 0))
            return
        self.reply = reply
        self.pipeline.executed.append(self)


@lru_cache(WAIT_SLICE_MS)
def wait_command(replicas: int, timeout_ms: int) -> Payload:
    """Return an encoded WAIT. It is nearly always the same."""
    return encode(("WAIT", replicas, timeout_ms))


class Wait(ControlCommand):
    """The WAIT of a group. `with_role`: ROLE follows it."""

    __slots__ = ("pipeline", "with_role")

    def __init__(self, pipeline: AckedPipeline, replicas: int, timeout_ms: int) -> None:
        super().__init__(asyncio.get_running_loop(), payload=wait_command(replicas, timeout_ms))
        self.pipeline = pipeline
        self.with_role = pipeline.names is not None

    def receive(self, reply: Any) -> None:
        """Pass the count on at once, in order with other replies. A callback would run one iteration later."""
        super().receive(reply)
        self.pipeline.wait_ended(reply, self._loop.time() - self.created_s)
        if not self.with_role:
            self.pipeline.group_ended(None)


class Role(ControlCommand):
    """The ROLE that ends a group. A pipeline has one object and sends it again and again; it is never done."""

    __slots__ = ("pipeline",)

    def __init__(self, pipeline: AckedPipeline) -> None:
        super().__init__(asyncio.get_running_loop(), "ROLE")
        self.pipeline = pipeline

    def receive(self, reply: Any) -> None:
        """Pass the list of replication clients on at once."""
        self.pipeline.role_read(reply)


class ReplicationId(ControlCommand):
    """Reads the replication id of the node, which changes when it follows another master."""

    __slots__ = ("pipeline",)

    def __init__(self, pipeline: AckedPipeline) -> None:
        super().__init__(asyncio.get_running_loop(), "INFO", "replication")
        self.pipeline = pipeline

    def receive(self, reply: Any) -> None:
        """Pass the reply on at once."""
        super().receive(reply)
        self.pipeline.replication_id_read(reply)


class AckedPipeline(Pipeline):
    """Sends scripts to one node, and waits until replicas have their writes."""

    log_level = logging.DEBUG  # the other connection to the same node reports it

    def __init__(self, router: Router, address: Address) -> None:
        super().__init__(router, address)
        self.executed: list[AckedCommand] = []
        """Scripts that have run and whose WAIT has not returned."""
        self.names: tuple[Names, ...] | None = ()
        """The node's replicas. None: their names are unknown, and every replication client counts."""
        self.non_replicas = b""
        """The other replication clients, in the form that scripts expect."""
        self.in_sync = ReplicasInSync(router.target.access, router.refresh_soon)
        self._unacked: list[AckedCommand] = []  # the next WAIT covers them too
        self._unverified: list[AckedCommand] = []  # acknowledged; the replication id is being read
        self.replication_id = ""
        """That of the node when the connection was opened."""
        self._next_group: list[Command] = []
        self._role = Role(self)
        self._count: Any = 0  # the reply to the last WAIT
        self._late = False
        self._others = 0  # clients in that count that are no replicas
        self._others_unknown = 0  # those of them that are not among the replicas in sync either
        self._listed = 0  # clients in the last ROLE
        self._new_until_s = 0.0
        self._wanted = 0
        self._groups = 0
        self._scheduled = False

    # --- sending ---------------------------------------------------------------------------------------------

    @property
    def _is_starting(self) -> bool:
        """The first script opens the connection. With TLS and a distant node, that takes longer than its retries."""
        return self.error is None

    def _sender(self, connection: Connection) -> Callable[[Command], None]:
        self._groups = 0
        self.replication_id = ""
        connection.submit(ReplicationId(self))
        return self._add

    def _add(self, command: Command) -> None:
        """Add a command to the next group."""
        if len(self._next_group) >= self._pending_max:
            command.fail_queue_full()
            return
        if isinstance(command, AckedCommand):
            command.pipeline = self
            command.names = self.names
        self._next_group.append(command)
        self._send_group_soon()

    def _send_group_soon(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._send_group)

    def _send_group(self) -> None:
        """Send the next group, and a WAIT that covers it and earlier unacknowledged scripts."""
        self._scheduled = False
        connection = self.connection
        if connection is None or self._groups >= GROUPS_MAX or not (self._next_group or self._unacked):
            return
        group = self._next_group
        self._next_group = []
        waiting = [*self._unacked, *(each for each in group if isinstance(each, AckedCommand) and not each.done())]
        for command in group:
            connection.submit(command)
        if waiting:
            left_ms = int(1000 * (min(each.deadline_s for each in waiting) - self._loop.time()))
            self._groups += 1
            replicas, slice_ms = self._wait_for(waiting)
            wait = Wait(self, replicas, max(1, min(slice_ms, left_ms)))
            connection.submit(wait)
            if wait.with_role:
                self._end_group(connection)
        connection.flush()

    def _wait_for(self, waiting: Sequence[AckedCommand]) -> tuple[int, int]:
        """How many replication clients the next WAIT asks for, and its longest timeout in ms."""
        self._wanted = max(each.replicas for each in waiting)
        clients = self._wanted + self._others
        if self._needs_fewer(min(each.replicas for each in waiting)):
            self._wanted = max(self._wanted, len(self.in_sync.members))
            clients = max(clients, self._wanted + self._others_unknown)
        return clients, WAIT_SLICE_MS

    def _needs_fewer(self, replicas: int) -> bool:
        """Whether a script needs fewer replicas than there are. Then it also waits for all that are in sync."""
        return self.names is not None and replicas < max(len(self.names), len(self.in_sync.members))

    def _end_group(self, connection: Connection) -> None:
        """Send what follows WAIT."""
        connection.submit(self._role)

    def count_connections(self) -> None:
        """From now on, count every replication client as a replica."""
        self.names = None
        self.non_replicas = b""
        self._others = 0

    # --- acknowledgements ------------------------------------------------------------------------------------

    def wait_ended(self, count: Any, took_s: float) -> None:
        """WAIT has returned: `count` clients have the writes of all scripts before it."""
        self._router.stats.waits.observe(took_s)
        self._count = count
        self._late = took_s > LATE_S

    def role_read(self, role: Any) -> None:
        """ROLE ends the group."""
        self.group_ended(role)

    def group_ended(self, role: Any) -> None:
        """ROLE has returned, directly after WAIT: end the scripts that enough replicas have acknowledged."""
        if self.connection is None:
            return  # `lost` handles the scripts
        self._groups -= 1
        scripts = self.executed
        self.executed = []
        if self._unacked:
            scripts = [*self._unacked, *scripts]
            self._unacked = []
        if not isinstance(self._count, int):
            # An error: the node is no longer a master, and the next master may not have these writes.
            for script in scripts:
                if not script.done():
                    self._run_again(script)
        else:
            if isinstance(role, hiredis.ReplyError) and str(role).startswith(FORBIDDEN):
                self._router.count_connections(f"{self.address} rejects ROLE ({role})")
            clients = role[2] if isinstance(role, list) and role[0] == b"master" else []
            if self.names is not None and len(clients) < self._listed:
                self._count = 0  # WAIT may have counted a connection that has closed since; the next WAIT decides
            self._listed = len(clients)
            self._end_acked(scripts, clients)
        if self._unverified:
            self._verify()
        if self._next_group or self._unacked:
            self._send_group_soon()

    def _end_acked(self, scripts: list[AckedCommand], clients: Sequence[Sequence[bytes]]) -> None:
        """End the scripts that enough replicas have acknowledged, and those that have timed out."""
        names = self.names
        acked = count_acked(clients, self._count, names)
        if names is not None and (self._others or self.non_replicas or not acked == len(clients) == self._count):
            self._note_non_replicas(clients, names, acked)
        self.in_sync.add_caught_up(clients)
        self.in_sync.add_after_a_pause(clients)
        now = self._loop.time()
        complete = None
        for script in scripts:
            if script.done():
                continue
            if script.names is not names:
                names = self._names_for(script)
                acked = count_acked(clients, self._count, names)
            counted = acked
            if acked >= script.replicas and self._needs_fewer(script.replicas):
                complete = self.in_sync.have_acked(clients, self._count) if complete is None else complete
                counted = acked if complete else script.replicas - 1
            if counted < script.replicas and now < script.deadline_s:
                self._wait_again(script)
            elif counted >= script.replicas and (self._late or script.waited_again):
                script.acked = counted
                self._unverified.append(script)
            else:
                self._router.stats.waits_short += counted < script.replicas
                script.set_result((script.reply, counted))

    def _wait_again(self, script: AckedCommand) -> None:
        """The next WAIT covers the script, too. If the node is no longer a master, it runs again at the next one."""
        if self.retired:
            self._run_again(script)
        else:
            script.waited_again = True
            self._unacked.append(script)

    def _names_for(self, script: AckedCommand) -> tuple[Names, ...] | None:
        """Return the replicas when it was sent, without any added since. If these are too few: the present ones."""
        then = script.names
        now = self.names
        if then is None or now is None or len(then) < script.replicas or not set(then) <= set(now):
            script.names = now
        return script.names

    def _note_non_replicas(self, clients: Sequence[Sequence[bytes]], names: tuple[Names, ...], acked: int) -> None:
        """Note the other clients. If they are new, or replicas are missing, one may be a replica: read the topology."""
        self._others = max(0, self._count - acked)
        known = count_acked(clients, self._count, {*names, *self.in_sync.members})
        self._others_unknown = max(0, self._count - known)
        now = self._loop.time()
        found = non_replicas(clients, names)
        if found != self.non_replicas:
            self.non_replicas = found
            self._new_until_s = now + NEW_CLIENT_S
        if found and (acked < self._wanted or now < self._new_until_s):
            self._router.refresh_soon()

    def _verify(self) -> None:
        """Read the replication id again."""
        if self.connection is not None:
            self.connection.submit(ReplicationId(self))

    def replication_id_read(self, reply: Any) -> None:
        """End the unverified scripts. If the id has changed, run all scripts again: their writes may be lost."""
        if self.connection is None:
            return
        current = parse_info(reply).get("master_replid", "") if isinstance(reply, bytes) else ""
        before = self.replication_id
        self.replication_id = current
        unverified = self._unverified
        self._unverified = []
        if current == before or not before:
            for script in unverified:
                if not script.done():
                    script.set_result((script.reply, script.acked))
            return
        self._unverified = unverified
        self._run_all_again()

    def _run_all_again(self) -> None:
        executed = [*self._unverified, *self._unacked, *self.executed]
        self._unverified = []
        self._unacked.clear()
        self.executed.clear()
        for script in executed:
            if not script.done():
                self._run_again(script)

    # --- errors ----------------------------------------------------------------------------------------------

    def rejected(self, command: Command, error: hiredis.ReplyError) -> None:
        """The reply is an error. If the slot may move, first run its unacknowledged scripts again.

        The next master may not have them. It would reject a later batch of the same producer as out of order.
        """
        if isinstance(command, AckedCommand) and code_of(str(error)) in MOVING:
            for executed in (self._unverified, self._unacked, self.executed):
                same_slot = [each for each in executed if each.slot == command.slot and not each.once]
                for script in [each for each in same_slot if not each.done()]:
                    executed.remove(script)
                    self._run_again(script)
        super().rejected(command, error)

    def _run_again(self, script: AckedCommand) -> None:
        if script.once:
            script.set_result((script.reply, 0))
        else:
            script.may_have_run = True
            self._set_expiry(script)
            self._router.retry(self, script)

    def _unanswered(self, connection: Connection) -> Iterable[Command]:
        executed = [*self._unverified, *self._unacked, *self.executed]
        commands = [*executed, *connection.pending, *self._next_group]
        self._unverified.clear()
        self._unacked.clear()
        self.executed.clear()
        self._next_group.clear()
        for script in executed:
            if script.once and not script.done():
                script.set_result((script.reply, 0))
        return commands

    def _has_commands(self) -> bool:
        return super()._has_commands() or bool(self._next_group)

    def retire(self) -> None:
        """See `Pipeline.retire`. Its former replicas no longer leave the set of those in sync."""
        for task in self.in_sync.asking.values():
            task.cancel()
        super().retire()

    async def close(self) -> None:
        """See `Pipeline.close`."""
        await super().close()
        await stop(*self.in_sync.asking.values())
