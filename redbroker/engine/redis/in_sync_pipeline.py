"""The scripts of acks=all if voters keep the in-sync copies (see `docs/guides/quorum.md`).

Each group of scripts ends with one more command than in `acked_pipeline.py`:

    EVALSHA a  EVALSHA b  WAIT 2 200  ROLE  HMGET copies rid required

A write is acknowledged when all copies that the copy list names have it. The list is read after the write, on the
master itself, so it does not matter whether this process knows the present state of the voters. The list is valid only
for the replication id for which it was written.
"""

from __future__ import annotations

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
    """Return the replicas that a copy list names, as in `host:port host:port`. Each has exactly one name."""
    replicas: list[Names] = []
    for address in required.split():
        host, _, port = address.rpartition(b":")
        replicas.append(((host, port),))
    return tuple(replicas)


class CopyList(ControlCommand):
    """Reads the copy list. Like `Role`, one object is sent again and again."""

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

    def use_copy_list(self, key: bytes) -> None:
        """Read the copy list from this key. In a Redis Cluster, another one has it after its slot has moved."""
        self._copy_list_command = CopyList(self, key)

    def count_all_clients(self) -> None:
        """Do nothing: with voters, replicas are always recognized by name."""

    def _plan_wait(self, waiting: Sequence[AckedCommand]) -> tuple[int, int]:
        """Return how many replication clients the next WAIT asks for, and its longest timeout in ms.

        Without a valid copy list, WAIT only serves as a short delay before the list is read again.
        """
        if not self._list_is_valid:
            return TOO_MANY_REPLICAS, LIST_RETRY_MS
        return len(self._required_replicas) + self._non_replica_count, WAIT_SLICE_MS

    def _send_after_wait(self, connection: Connection) -> None:
        """Send ROLE, and the command that reads the copy list."""
        super()._send_after_wait(connection)
        connection.submit(self._copy_list_command)

    def handle_role_reply(self, role: Any) -> None:
        """Keep the reply to ROLE. The group ends with the copy list, which follows."""
        self._role_reply = role

    def handle_copy_list(self, reply: Any) -> None:
        """Note which replicas the copy list requires, and end the oldest pending group.

        The list is valid only if it was written for the node's present replication id.
        """
        replication_id, required = reply if isinstance(reply, list) else (None, None)
        if replication_id is None:
            self._router.masters.refresh_soon()
        self._list_is_valid = replication_id is not None and replication_id.decode() == self.replication_id
        self._required_replicas = parse_copy_list(required or b"")
        self.end_group(self._role_reply)

    def _end_acked(self, scripts: list[AckedCommand], clients: Sequence[Sequence[bytes]]) -> None:
        """End the scripts whose writes all required copies have, and those that have timed out.

        If a script needs more copies than are in sync, it ends at once with too few, as in Kafka. If it waited for
        another copy, WAIT would delay all other scripts.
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
                    # If only this process reaches the master, another one replaces it.
                    self._router.masters.refresh_soon()
                self._wait_again(script)
            else:
                self._router.stats.waits_short += 1
                script.set_result((script.reply, min(acked, script.replicas - 1)))
        if not self._list_is_valid:
            self._start_verification()  # the master has another replication id, or its copy list is being written
