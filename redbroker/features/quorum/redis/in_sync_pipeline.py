"""The scripts of acks=all if voters keep the in-sync copies (see `docs/guides/quorum.md`).

Each group of scripts ends with one more command than in `acked_pipeline.py`:

    EVALSHA a  EVALSHA b  WAIT 2 200  ROLE  HMGET copies rid required

A write is acknowledged when all copies that the copy list names have it. The list is read after the write, on the
master itself, so it does not matter whether this process knows the present state of the voters. The list is valid only
for the replication id for which it was written.
"""

import asyncio
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

from redbroker.engine.redis.acked_pipeline import WAIT_SLICE_MS, AckedCommand, AckedPipeline
from redbroker.engine.redis.command import ControlCommand
from redbroker.engine.redis.connection import Connection
from redbroker.engine.redis.pipeline import Router
from redbroker.engine.redis.replicas import Names, count_acked, non_replicas
from redbroker.engine.storage import Address

LIST_RETRY_MS = 20
"""How long to wait for a valid copy list, for example after a failover."""
TOO_MANY_REPLICAS = 1_000
"""With more replicas than there are, WAIT takes its whole timeout."""


@lru_cache(1_000)
def parse_copy_list(required: bytes) -> tuple[Names, ...]:
    """Parse `host:port host:port`, the replicas that the voters require to have each write.

    Elsewhere a replica can have several names, so each is returned as a tuple with a single `(host, port)`.
    """
    replicas: list[Names] = []
    for address in required.split():
        host, _, port = address.rpartition(b":")
        replicas.append(((host, port),))
    return tuple(replicas)


class CopyList(ControlCommand):
    """Reads a master's copy list: the hash in which the voters name the replicas that must have each write.

    A pipeline sends the same object after each WAIT. So its future never gets a result: each reply is passed to the
    pipeline instead.
    """

    __slots__ = ("pipeline",)

    def __init__(self, pipeline: InSyncPipeline, key: bytes) -> None:
        super().__init__(asyncio.get_running_loop(), "HMGET", key, "rid", "required")
        self.pipeline = pipeline

    def receive(self, reply: Any) -> None:
        """Pass the reply on at once."""
        self.pipeline.handle_copy_list(reply)


class InSyncPipeline(AckedPipeline):
    """Sends scripts to one node, and waits until all in-sync copies have their writes."""

    def __init__(self, router: Router, address: Address, key: bytes) -> None:
        super().__init__(router, address)
        self.use_copy_list(key)
        self._role_reply: Any = None
        self._list_is_valid = True
        self._required_replicas: tuple[Names, ...] = ()

    @property
    def has_copy_list(self) -> bool:
        """True: the voters name the replicas that must have each write."""
        return True

    def use_copy_list(self, key: bytes) -> None:
        """Read the copy list, which names the replicas that must have each write, from `key` from now on.

        In a Redis Cluster the key changes if its slot moves to another master.
        """
        self._copy_list_command = CopyList(self, key)

    def count_all_clients(self) -> None:
        """Do nothing: with voters, replicas are always recognized by name."""

    def _plan_wait(self, waiting: Sequence[AckedCommand]) -> tuple[int, int]:
        """Return how many replication clients the next WAIT asks for, and its longest timeout in ms.

        The master's copy list names the replicas to wait for. While it is not valid, as after a failover, WAIT asks for
        more replicas than exist. It then runs into its short timeout, which delays the next read of the list.
        """
        if not self._list_is_valid:
            return TOO_MANY_REPLICAS, LIST_RETRY_MS
        return len(self._required_replicas) + self._non_replica_count, WAIT_SLICE_MS

    def _send_after_wait(self, connection: Connection) -> None:
        """Send ROLE, and the command that reads the copy list."""
        super()._send_after_wait(connection)
        connection.submit(self._copy_list_command)

    def handle_role_reply(self, role: Any) -> None:
        """Keep the reply to ROLE for `handle_copy_list`, which gets the next reply and needs both."""
        self._role_reply = role

    def handle_copy_list(self, reply: Any) -> None:
        """Note which replicas must have each write, and then settle the scripts that were sent before the last WAIT.

        Each of these scripts is acknowledged, waits for replicas again, runs again on a new master, or fails.

        `reply` has two fields of the copy list, which the voters store on the master: the replication id for which it
        was written, and the required replicas. The list is valid only if that id is the node's present one.
        """
        replication_id, required = reply if isinstance(reply, list) else (None, None)
        if replication_id is None:
            self._router.masters.refresh_soon()
        self._list_is_valid = replication_id is not None and replication_id.decode() == self.replication_id
        self._required_replicas = parse_copy_list(required or b"")
        # Settle the scripts. The reply to ROLE, which came just before this one, says how far each replica is.
        self.end_group(self._role_reply)

    def _end_acked(self, scripts: list[AckedCommand], clients: Sequence[Sequence[bytes]]) -> None:
        """Decide for each script, after a WAIT, whether it ends now or keeps waiting for replicas.

        `clients` are the replication clients that ROLE has listed. A script succeeds when all replicas that the voters
        require have its writes. If time has passed between the script and its WAIT, the replication id is checked
        first.

        If a script needs more copies than are in sync, it ends at once with too few acknowledgements, as in Kafka. If
        it waited for another copy, WAIT would delay all other scripts.
        """
        required = self._required_replicas
        acked = count_acked(clients, self._wait_count, required)
        all_required_acked = self._list_is_valid and acked == len(required)
        all_are_acked_replicas = acked == len(clients) == self._wait_count
        if self._non_replica_count or self.non_replicas or not all_are_acked_replicas:
            self._non_replica_count = max(0, self._wait_count - acked)
            self.non_replicas = non_replicas(clients, required)
        now = self._loop.time()
        for script in scripts:
            if script.done():
                continue
            if all_required_acked and acked >= script.replicas:
                script.acked = max(acked, 1)  # 0 means a failure, but the master may be the only copy in sync
                if self._wait_was_late or script.waited_again:
                    self._unverified.append(script)
                else:
                    script.set_result((script.reply, script.acked))
            elif now < script.deadline_s and not all_required_acked:
                if script.waited_again:
                    # The master may be cut off from all but this process. Then the voters select another master.
                    self._router.masters.refresh_soon()
                self._wait_again(script)
            else:  # it has timed out, or too few copies are in sync: report fewer replicas than it needs
                self._router.stats.waits_short += 1
                script.set_result((script.reply, min(acked, script.replicas - 1)))
        if not self._list_is_valid:
            self._start_verification()  # the master has another replication id, or its copy list is being written
