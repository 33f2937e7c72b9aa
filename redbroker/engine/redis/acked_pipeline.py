"""The scripts of acks=all. One WAIT covers all scripts of an event loop iteration.

WAIT counts the replicas that have the writes of its own connection. So scripts and WAIT share one connection, which
sends nothing else. The scripts of one iteration form a group, followed by one WAIT for the most replicas any of them
needs.

    iteration 1:  EVALSHA a  EVALSHA b  WAIT 1 200  ROLE     at most GROUPS_MAX groups are pending; later scripts
    iteration 2:  EVALSHA c             WAIT 1 200  ROLE     wait and form the next group

WAIT counts every client that replicates from the master. ROLE lists them by name, which shows how many are replicas
(see `replicas.py`). If other clients acknowledge too, the next WAIT asks for that many more.

WAIT blocks its connection, so its timeout is `WAIT_SLICE_MS`. Scripts whose replicas have not acknowledged by then
are covered by the next group's WAIT too, until their own timeout. But each WAIT is for the newest write, so none
succeeds while a replica stays behind. Therefore such a script also ends when all offsets in ROLE have passed it.

A master can lose a write and still count its replicas: if it followed another master for a moment and was promoted
again. If WAIT follows its script directly, there is no time for that. Otherwise (the next group's WAIT, or a worker
that was paused) the replication id is read after WAIT. If it has not changed since the connection began, no write was
lost.

WAITAOF is not used: with `appendfsync everysec` it confirms too early, and with a replica it takes a second.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from itertools import takewhile
from typing import Any

import hiredis

from redbroker.base.background import cancel_and_wait
from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.command import Command, ControlCommand
from redbroker.engine.redis.connection import Connection
from redbroker.engine.redis.pipeline import Pipeline, Router
from redbroker.engine.redis.replicas import UNREACHED_OFFSET, Names, count_acked, non_replicas
from redbroker.engine.redis.replicas_in_sync import ReplicasInSync
from redbroker.engine.redis.reply_errors import ENABLE_FIX, TRANSIENT, code_of, is_refusal, is_unknown, translate
from redbroker.engine.redis.resp import Payload, encode
from redbroker.engine.storage import Address, parse_info

GROUPS_MAX = 4
WAIT_SLICE_MS = 200
LATE_S = 1.0
"""If a WAIT takes longer, time may have passed between a script and its WAIT."""
NEW_CLIENT_S = 1.0
"""A replication client is new for so long, because a read of the topology that has begun can miss it."""
LOST_CLIENT_S = 2.0
"""For so long after a replica has disconnected, the topology is read again: the cluster may report that it has left."""
FORBIDDEN_ERRORS = ("NOPERM", "ERR unknown command")
REDIRECTING_ERRORS = TRANSIENT | {"MOVED"}
"""Errors after which a command may be sent to another node."""


class AckedCommand(Command):
    """A script call whose result is `(reply, number of replicas that have acknowledged)`."""

    __slots__ = ("deadline_s", "pipeline", "replica_names", "replicas", "reply", "waits")

    deadline_s: float
    replica_names: tuple[Names, ...] | None
    """The replicas that can acknowledge it; None: every replication client."""
    pipeline: AckedPipeline
    replicas: int
    """How many replicas must acknowledge."""
    reply: Any
    waits: bool
    """Whether the script waits for replicas at all."""
    token: ControlCommand
    """Only in a `ServicePipeline`: the request, sent before the script, for the value that a failover changes."""
    acked: int = 0
    """How many replicas have acknowledged. It is kept here while the pipeline checks that there was no failover."""
    waited_again: bool = False
    """Whether too few replicas had acknowledged at the first WAIT, so that the script needed a later one."""
    offset: int = UNREACHED_OFFSET
    """If it has waited again: the master's replication offset after its first WAIT."""

    def receive(self, reply: Any) -> None:
        """Keep the script's reply until WAIT has returned. Without replicas to wait for, it is the result."""
        if not self.waits:
            self.set_result((reply, 0))  # 0 replicas have acknowledged
            return
        self.reply = reply
        self.pipeline.executed.append(self)


@lru_cache(WAIT_SLICE_MS)
def encode_wait(replicas: int, timeout_ms: int) -> Payload:
    """Return the encoded command WAIT. The result is cached, because the arguments are nearly always the same."""
    return encode(("WAIT", replicas, timeout_ms))


class Wait(ControlCommand):
    """The WAIT that follows a group of scripts: those that were submitted in one iteration of the event loop.

    `with_role` is True if ROLE is sent after it, to find out which of the clients that WAIT counts are replicas.
    """

    __slots__ = ("pipeline", "with_role")

    def __init__(self, pipeline: AckedPipeline, replicas: int, timeout_ms: int) -> None:
        super().__init__(asyncio.get_running_loop(), payload=encode_wait(replicas, timeout_ms))
        self.pipeline = pipeline
        self.with_role = pipeline.replica_names is not None

    def receive(self, reply: Any) -> None:
        """Pass the reply, the number of clients that have acknowledged, to the pipeline.

        The pipeline is called directly, so that it sees all replies in order. A done callback would run one iteration
        of the event loop later. If no ROLE follows, this reply is the last one for its group of scripts.
        """
        super().receive(reply)
        self.pipeline.handle_wait_reply(reply, self._loop.time() - self.created_s)
        if not self.with_role:
            self.pipeline.end_group(role=None)


class Role(ControlCommand):
    """The ROLE that is sent after a WAIT, to list the master's replication clients with their offsets.

    A pipeline creates one such object and sends it again and again. So its future never gets a result: each reply is
    passed to the pipeline instead.
    """

    __slots__ = ("pipeline",)

    def __init__(self, pipeline: AckedPipeline) -> None:
        super().__init__(asyncio.get_running_loop(), "ROLE")
        self.pipeline = pipeline

    def receive(self, reply: Any) -> None:
        """Pass the list of replication clients on at once."""
        self.pipeline.handle_role_reply(reply)


class ReplicationId(ControlCommand):
    """Reads the replication id of the node, which changes when it follows another master."""

    __slots__ = ("pipeline",)

    def __init__(self, pipeline: AckedPipeline) -> None:
        super().__init__(asyncio.get_running_loop(), "INFO", "replication")
        self.pipeline = pipeline

    def receive(self, reply: Any) -> None:
        """Pass the reply on at once."""
        super().receive(reply)
        self.pipeline.handle_replication_id(reply)


class AckedPipeline(Pipeline):
    """Sends scripts to one node, and waits until replicas have their writes."""

    log_level = logging.DEBUG  # the other connection to the same node reports it

    def __init__(self, router: Router, address: Address) -> None:
        super().__init__(router, address)
        self.executed: list[AckedCommand] = []
        """Scripts that have run and whose WAIT has not returned."""
        self.replica_names: tuple[Names, ...] | None = ()
        """The node's replicas. None: their names are unknown, and every replication client counts."""
        self.non_replicas = b""
        """The other replication clients, in the form that scripts expect."""
        self.in_sync = ReplicasInSync(router.target.access, router.masters.refresh_soon)
        self._unacked: list[AckedCommand] = []  # the next WAIT covers them too
        self._unverified: list[AckedCommand] = []  # acknowledged; the replication id is being read
        self.replication_id = ""
        """The replication id of the node when the connection was opened."""
        self._next_group: list[Command] = []
        self._role_command = Role(self)
        self._wait_count: Any = 0  # the reply to the last WAIT
        self._wait_was_late = False
        self._non_replica_count = 0  # clients in `_wait_count` that are no replicas
        self._unknown_client_count = 0  # those of them that are not among the replicas in sync either
        self._listed_client_count = 0  # replication clients in the last ROLE
        self._new_client_until_s = 0.0
        self._lost_client_until_s = 0.0
        self._awaited_replicas = 0
        self._pending_group_count = 0  # groups whose WAIT has not returned
        self._send_scheduled = False

    # --- sending ---------------------------------------------------------------------------------------------

    @property
    def _is_starting(self) -> bool:
        """Whether no connection has failed yet. While that is so, queued commands outlast their retry deadline.

        This pipeline connects only when it gets its first script. With TLS and a distant node, connecting takes longer
        than the deadline allows, so that script would fail although the node is healthy.
        """
        return self.error is None

    def _start_sending(self, connection: Connection) -> Callable[[Command], None]:
        """Read the node's replication id on a new connection, and return the function that submits commands."""
        self._pending_group_count = 0
        self.replication_id = ""
        connection.submit(ReplicationId(self))
        return self._add_to_next_group

    def _add_to_next_group(self, command: Command) -> None:
        """Add a command to the group that is sent together, with one WAIT, after this event loop iteration.

        A script remembers which replicas the node has now. After the WAIT, `_end_acked` notices by this whether they
        have changed. The command fails instead if the group already has `storage_pending_max` commands.
        """
        if len(self._next_group) >= self._pending_max:
            command.fail_queue_full()
            return
        if isinstance(command, AckedCommand):
            command.pipeline = self
            command.replica_names = self.replica_names
        self._next_group.append(command)
        self._send_group_soon()

    def _send_group_soon(self) -> None:
        if not self._send_scheduled:
            self._send_scheduled = True
            self._loop.call_soon(self._send_group)

    @property
    def _may_send_group(self) -> bool:
        """Whether another WAIT may be pending. While replicas are behind, each would delay all later commands."""
        return self._pending_group_count < (1 if self._unacked else GROUPS_MAX)

    def _send_group(self) -> None:
        """Send the commands that were collected since the last call, followed by one WAIT.

        The WAIT also covers earlier scripts that too few replicas have acknowledged so far. Nothing is sent while too
        many earlier WAITs are pending: the next reply to one of them schedules this call again. ROLE follows the WAIT
        if replicas are known by name, to show which of the counted clients are replicas.
        """
        self._send_scheduled = False
        connection = self.connection
        has_work = self._next_group or self._unacked
        if connection is None or not self._may_send_group or not has_work:
            return
        group = self._next_group
        self._next_group = []
        new_scripts = [command for command in group if isinstance(command, AckedCommand) and not command.done()]
        waiting = self._unacked + new_scripts
        for command in group:
            connection.submit(command)
        if waiting:
            first_deadline_s = min(script.deadline_s for script in waiting)
            left_ms = int(1000 * (first_deadline_s - self._loop.time()))
            self._pending_group_count += 1
            client_count, timeout_ms_max = self._plan_wait(waiting)
            timeout_ms = max(1, min(timeout_ms_max, left_ms))  # with 0, WAIT would block forever
            wait = Wait(self, client_count, timeout_ms)
            connection.submit(wait)
            if wait.with_role:
                self._send_after_wait(connection)
        connection.flush()

    def _plan_wait(self, waiting: Sequence[AckedCommand]) -> tuple[int, int]:
        """Return how many replication clients the next WAIT asks for, and its longest timeout in ms.

        WAIT also counts clients that are no replicas, so it must ask for that many more.
        """
        self._awaited_replicas = max(script.replicas for script in waiting)
        client_count = self._awaited_replicas + self._non_replica_count
        fewest_needed = min(script.replicas for script in waiting)
        if self._needs_fewer_than_all(fewest_needed):
            # A script that needs fewer replicas than there are also waits for all that are in sync, as in Kafka. The
            # unknown clients are those that are neither known replicas nor in sync.
            self._awaited_replicas = max(self._awaited_replicas, len(self.in_sync.members))
            client_count = max(client_count, self._awaited_replicas + self._unknown_client_count)
        return client_count, WAIT_SLICE_MS

    def _needs_fewer_than_all(self, replicas: int) -> bool:
        """Return whether a script that needs `replicas` acknowledgements needs fewer than the node has replicas.

        Such a script must also wait for all replicas that are in sync, because a failover can promote any of them. The
        result is False if the node's replicas are unknown (`replica_names` is None).
        """
        return self.replica_names is not None and replicas < max(len(self.replica_names), len(self.in_sync.members))

    def _needs_more_than_all(self, replicas: int) -> bool:
        """Return whether a script would wait in vain: a replica was removed, or its slot came from a master with more.

        It then ends with too few acknowledgements, and its caller tries again with the new number.
        """
        return replicas > self._router.masters.replica_counts.get(self.address, replicas)

    def _send_after_wait(self, connection: Connection) -> None:
        """Send ROLE, whose reply shows which of the clients that WAIT has counted are replicas."""
        connection.submit(self._role_command)

    @property
    def has_copy_list(self) -> bool:
        """Whether a list on the master names the replicas that must have each write. Voters keep such a list."""
        return False

    def use_copy_list(self, key: bytes) -> None:
        """Read that list from `key` from now on. Call this only if `has_copy_list` is true."""
        raise NotImplementedError

    def count_all_clients(self) -> None:
        """Count every replication client as a replica from now on."""
        self.replica_names = None
        self.non_replicas = b""
        self._non_replica_count = 0

    # --- acknowledgements ------------------------------------------------------------------------------------

    def handle_wait_reply(self, count: Any, took_s: float) -> None:
        """Keep the reply to WAIT, which `end_group` evaluates.

        `count` is the number of replication clients that have the writes of all scripts before the WAIT, or an error. A
        WAIT that took long is marked as late: the node may have lost writes meanwhile, which must then be checked.
        """
        self._router.stats.waits.observe(took_s)
        self._wait_count = count
        self._wait_was_late = took_s > LATE_S

    def handle_role_reply(self, role: Any) -> None:
        """Decide about the scripts that the last WAIT has covered. ROLE is the last reply that this needs."""
        self.end_group(role)

    def end_group(self, role: Any) -> None:
        """Decide about the scripts that the last WAIT has covered, and schedule the next group.

        These are the scripts of its own group, and earlier ones that too few replicas had acknowledged. `_wait_count`
        has the reply to that WAIT: a number of replication clients, or an error. `role` is the reply to the ROLE that
        directly followed it, or None if none was sent.
        """
        if self.connection is None:
            return  # `lost` handles the scripts
        self._pending_group_count -= 1
        scripts = self.executed
        self.executed = []
        earlier_scripts = self._unacked
        self._unacked = []
        if is_refusal(self._wait_count):  # WAIT is forbidden or unknown
            self._fail_without_wait(earlier_scripts + scripts, error_message=str(self._wait_count))
        elif not isinstance(self._wait_count, int):
            # An error: the node is no longer a master, and the next master may not have these writes.
            for script in earlier_scripts + scripts:
                if not script.done():
                    self._run_again(script)
        else:
            if isinstance(role, hiredis.ReplyError) and str(role).startswith(FORBIDDEN_ERRORS):
                self._router.masters.count_all_clients(f"{self.address} rejects ROLE ({role})")
            is_master = isinstance(role, list) and role[0] == b"master"
            clients = role[2] if is_master else []  # a master replies [role, offset, replication clients]
            if self.replica_names is not None and len(clients) < self._listed_client_count:
                # WAIT may have counted a connection that has closed since. The next WAIT decides.
                self._wait_count = 0
                # For so long, the topology is read again whenever a script must keep waiting.
                self._lost_client_until_s = self._loop.time() + LOST_CLIENT_S
            self._listed_client_count = len(clients)
            if earlier_scripts and clients:
                earlier_scripts = self._end_replicated(earlier_scripts, clients)
            self._end_acked(earlier_scripts + scripts, clients)
            if self._unacked:
                # Those that wait on can also end when all clients have passed this offset (`_end_replicated`).
                for script in scripts:
                    script.offset = role[1] if is_master else UNREACHED_OFFSET
        if self._unverified:  # acknowledged late, so a failover in between must be ruled out
            self._start_verification()
        if self._next_group or self._unacked:
            self._send_group_soon()

    def _end_replicated(self, scripts: list[AckedCommand], clients: Sequence[Sequence[bytes]]) -> list[AckedCommand]:
        """Decide about the first scripts, whose offsets all replication clients have passed. Return the others.

        WAIT is always for the newest write, so under load it may never count a replica that is a little behind. An
        older script is safe nevertheless when the offsets in ROLE (`clients`) have reached the master's offset after
        it. `scripts` are in the order in which they have run.
        """
        lowest_offset = min(int(offset) for _, _, offset in clients)
        replicated = list(takewhile(lambda script: script.offset <= lowest_offset, scripts))
        if replicated:
            wait_count = self._wait_count
            self._wait_count = len(clients)  # what a WAIT for only these would return
            self._end_acked(replicated, clients)
            self._wait_count = wait_count
        return scripts[len(replicated) :]

    def _fail_without_wait(self, scripts: list[AckedCommand], error_message: str) -> None:
        """Fail scripts that have run, because Redis has rejected the WAIT that counts their replicas.

        An error of unknown meaning may come from a proxy's broken connection to its server, so a new connection is
        tried.
        """
        _, reason = translate(error_message)
        message = (
            "The master has the write, but acks=all cannot count its replicas, because Redis does not run WAIT."
            f" {reason.rstrip('.')}. Fix: {ENABLE_FIX}. With the setting replicas=0, acks=all means one copy."
        )
        for script in scripts:
            script.may_have_run = True
            script.fail(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, message)
        if is_unknown(error_message):
            self.renew_connection(reason)

    def _end_acked(self, scripts: list[AckedCommand], clients: Sequence[Sequence[bytes]]) -> None:
        """Decide for each script, after a WAIT, whether it ends now or keeps waiting for replicas.

        `clients` are the replication clients that ROLE has listed. A script that too few replicas have acknowledged
        waits for the next WAIT. It ends with that number if it has timed out, or needs more than the node has. A script
        that enough have acknowledged ends at once if its WAIT followed it directly. Otherwise the node may have
        followed another master in between and lost the writes, so the script ends only after the replication id was
        found unchanged.
        """
        names = self.replica_names
        acked = count_acked(clients, self._wait_count, names)
        if names is not None:
            all_are_acked_replicas = acked == len(clients) == self._wait_count
            # The usual case needs no update: there was no other client before, and there is none now.
            if self._non_replica_count or self.non_replicas or not all_are_acked_replicas:
                self._note_non_replicas(clients, names, acked)
        self.in_sync.add_caught_up(clients)
        self.in_sync.add_after_silence(clients)
        now = self._loop.time()
        all_in_sync_acked = None  # checked only when a script needs it: the check contacts missing replicas
        for script in scripts:
            if script.done():
                continue
            if script.replica_names is not names:  # the node's replicas have changed since the script was sent
                names = self._update_replica_names(script)
                acked = count_acked(clients, self._wait_count, names)
            script_acks = acked
            if acked >= script.replicas and self._needs_fewer_than_all(script.replicas):
                if all_in_sync_acked is None:
                    all_in_sync_acked = self.in_sync.have_acked(clients, self._wait_count)
                if not all_in_sync_acked:
                    script_acks = script.replicas - 1  # it counts as not acknowledged
            has_enough = script_acks >= script.replicas
            if not has_enough and now < script.deadline_s and not self._needs_more_than_all(script.replicas):
                self._wait_again(script)
            elif has_enough and (self._wait_was_late or script.waited_again):
                script.acked = script_acks
                self._unverified.append(script)
            else:
                if not has_enough:
                    self._router.stats.waits_short += 1
                script.set_result((script.reply, script_acks))

    def _wait_again(self, script: AckedCommand) -> None:
        """Keep a script that too few replicas have acknowledged for the next WAIT.

        If this node is no longer a master, run the script again on the new master instead.
        """
        if self.retired:
            self._run_again(script)
            return
        script.waited_again = True
        self._unacked.append(script)
        masters = self._router.masters
        # A replica has just disconnected. A Redis Cluster (only it has `replica_counts`) may report that it has left
        # for good. Then the script need not wait for it.
        if masters.replica_counts and self._loop.time() < self._lost_client_until_s:
            masters.refresh_soon()

    def _update_replica_names(self, script: AckedCommand) -> tuple[Names, ...] | None:
        """Return the replicas that can acknowledge a script, and store them in `script.replica_names`.

        Call it if the node's replicas have changed since the script was sent. Usually the script keeps the replicas
        that the node had then, so those added since do not count. It gets the present replicas instead if either list
        is unknown, if its own list is too short, or if a replica in it is gone.
        """
        names_when_sent = script.replica_names
        present_names = self.replica_names
        if (
            names_when_sent is None
            or present_names is None
            or len(names_when_sent) < script.replicas
            or not set(names_when_sent) <= set(present_names)
        ):
            script.replica_names = present_names
        return script.replica_names

    def _note_non_replicas(self, clients: Sequence[Sequence[bytes]], names: tuple[Names, ...], acked: int) -> None:
        """Note the replication clients that are no known replicas, so that the next WAIT asks for that many more.

        If such a client has just appeared, or if too few replicas have acknowledged, the client may be a replica that
        this process does not know yet. Then the topology is read again.
        """
        self._non_replica_count = max(0, self._wait_count - acked)
        acked_or_in_sync = count_acked(clients, self._wait_count, {*names, *self.in_sync.members})
        # `_plan_wait` adds this count instead if it waits for all replicas that are in sync.
        self._unknown_client_count = max(0, self._wait_count - acked_or_in_sync)
        now = self._loop.time()
        other_clients = non_replicas(clients, names)
        if other_clients != self.non_replicas:
            self.non_replicas = other_clients
            self._new_client_until_s = now + NEW_CLIENT_S
        if other_clients and (acked < self._awaited_replicas or now < self._new_client_until_s):
            self._router.masters.refresh_soon()

    def _start_verification(self) -> None:
        """Request the replication id again, to check that the node has not lost acknowledged writes.

        The id changes if the node has followed another master. `handle_replication_id` gets the reply, and ends the
        scripts that wait for this check.
        """
        if self.connection is not None:
            self.connection.submit(ReplicationId(self))

    def handle_replication_id(self, reply: Any) -> None:
        """Compare the replication id in an INFO reply with the previous one, and end the scripts that wait for this.

        Replicas have acknowledged these scripts (`_unverified`), but late. If the id is unchanged, they succeed. If it
        has changed, the node has followed another master meanwhile and may have lost writes. Then all scripts that have
        not ended run again.
        """
        if self.connection is None:
            return
        new_id = parse_info(reply).get("master_replid", "") if isinstance(reply, bytes) else ""
        old_id = self.replication_id
        self.replication_id = new_id
        unverified = self._unverified
        self._unverified = []
        if new_id == old_id or not old_id:  # the first reply on a connection has nothing to be compared with
            for script in unverified:
                if not script.done():
                    script.set_result((script.reply, script.acked))
            return
        self._unverified = unverified  # so that they run again, too
        self._run_all_again()

    def _run_all_again(self) -> None:
        """Run all scripts again that have run and not ended, because the node may have lost their writes."""
        executed = [*self._unverified, *self._unacked, *self.executed]
        self._unverified = []
        self._unacked.clear()
        self.executed.clear()
        for script in executed:
            if not script.done():
                self._run_again(script)

    # --- errors ----------------------------------------------------------------------------------------------

    def rejected(self, command: Command, error: hiredis.ReplyError) -> None:
        """Handle an error reply to a command.

        After an error such as MOVED, the command may be sent to another master. That master may lack the writes of
        earlier scripts in the same slot that still wait for replicas. It would then reject a later batch of the same
        producer as out of order. So these earlier scripts are sent again first.
        """
        may_go_elsewhere = code_of(str(error)) in REDIRECTING_ERRORS or is_unknown(str(error))
        if isinstance(command, AckedCommand) and may_go_elsewhere:
            for scripts in (self._unverified, self._unacked, self.executed):
                same_slot = [script for script in scripts if script.slot == command.slot]
                repeatable = [script for script in same_slot if not script.once and not script.done()]
                for script in repeatable:
                    scripts.remove(script)
                    self._run_again(script)
        super().rejected(command, error)

    def _run_again(self, script: AckedCommand) -> None:
        """Send a script again that has already run, because its writes may be lost.

        If it must not run twice, end it instead with its reply and 0 acknowledgements.
        """
        if script.once:
            script.set_result((script.reply, 0))
        else:
            script.may_have_run = True
            self._set_retry_deadline(script)
            self._router.routes.retry(self, script)

    def _take_unanswered(self, connection: Connection) -> Iterable[Command]:
        """Return all commands without a result, oldest first, and forget them: their connection has ended.

        This includes scripts that have run and are not acknowledged. Those that must not run twice end here, with no
        acknowledgements.
        """
        executed = [*self._unverified, *self._unacked, *self.executed]
        commands = self._list_unanswered(connection)
        self._unverified.clear()
        self._unacked.clear()
        self.executed.clear()
        self._next_group.clear()
        for script in executed:
            if script.once and not script.done():
                script.set_result((script.reply, 0))
        return commands

    def _list_unanswered(self, connection: Connection) -> Iterable[Command]:
        """Return all commands without a result, oldest first: also those that wait for replicas, or are not sent."""
        return [*self._unverified, *self._unacked, *self.executed, *connection.pending, *self._next_group]

    def _has_commands(self) -> bool:
        return super()._has_commands() or bool(self._next_group)

    def retire(self) -> None:
        """Stop using a node that serves no slots any more, and cancel the checks of its missing replicas.

        Such a check would remove a replica from those that are in sync, and writes to the former master could then be
        acknowledged without it.
        """
        for task in self.in_sync.check_tasks.values():
            task.cancel()
        super().retire()

    async def close(self) -> None:
        """Close at once, fail all commands, and stop the checks of missing replicas."""
        await super().close()
        await cancel_and_wait(*self.in_sync.check_tasks.values())
