"""A master in memory, whose replica, failovers and late replies a test controls. Use it with `virtual_time`."""

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from typing import Any

import pytest

from redbroker.engine.health.pressure import Pressure
from redbroker.engine.janitor.retention import Retention
from redbroker.engine.janitor.stats import JanitorStats
from redbroker.engine.log.log import Log
from redbroker.engine.memory import server
from redbroker.engine.memory.storage import MemoryNotifications, MemoryStorage
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.scripts import Script
from redbroker.engine.storage import Argument, PendingReply
from redbroker.settings.config import Settings

PAUSED = math.inf
"""The delay of a replica that confirms nothing."""
BARRIER_S = 1.1
"""After so long, a new leader epoch is used even if no replica has it."""
INFO = b"role:master\r\nslave0:ip=127.0.0.1,port=1,state=online,offset=1,lag=0\r\nmaster_replid:%040d\r\n"


class SimulatedMaster(MemoryStorage):
    """The storage of several workers. It runs the real scripts."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.clock_offset_s = 0
        super().__init__(lambda: int((time.time() + self.clock_offset_s) * 1000))
        self.replica_delay_s = 0.0
        self.next_reply_delay_s = 0.0
        self.next_error: Exception | None = None
        """The next script does not run, and its call fails with this error."""
        self.before_scripts: list[Callable[[], object]] = []
        """Each script first removes and calls the first of these functions."""
        self.logs: list[Log] = []
        self._subscribers: list[Callable[[bytes, bytes], object]] = []
        self._monkeypatch = monkeypatch
        self._replication_id = 0
        self.fail_over()

    def start_worker(self, copies: int = 1, **settings: Any) -> Log:
        """Return the log of a new worker. With acks=all, it waits for so many copies."""
        notifications = MemoryNotifications(self)
        self._subscribers.append(self.server.publish)
        self.server.publish = self._publish
        self.logs.append(Log(self, notifications, Settings(**settings), copies=lambda topic, slot: copies))
        return self.logs[-1]

    async def run_retention(self, log: Log, topic: Topic) -> None:
        """Let a worker delete the expired batches of partition 0."""
        settings = Settings()
        no_topics: Any = None  # only tiered partitions need them
        retention = Retention(
            self, log.partitions, no_topics, settings, Pressure(self, settings), JanitorStats(), pytest.fail
        )
        await retention.run([log.partitions.get(topic, 0)])

    def save(self) -> dict[bytes, bytes]:
        """Return a snapshot of all keys."""
        return {key: self.server.command("DUMP", key) for key in self.server.command("KEYS", "*")}

    def restore(self, snapshot: dict[bytes, bytes]) -> None:
        """Replace all keys with those of a snapshot."""
        for key in self.server.command("KEYS", "*"):
            self.server.command("DEL", key)
        for key, value in snapshot.items():
            self.server.command("RESTORE", key, 0, value)

    def fail_over(self) -> None:
        """Continue as another master with the same keys."""
        self._replication_id += 1
        self._monkeypatch.setattr(server, "INFO", INFO % self._replication_id)

    def run(self, script: Script, keys: Sequence[bytes], args: Sequence[Argument], **options: Any) -> PendingReply:
        reply = self._run(script, keys, args, delay_s=0, acked=None)
        if options.get("on_done"):
            reply.add_done_callback(options["on_done"])
        return reply

    def run_acked(
        self, script: Script, keys: Sequence[bytes], args: Sequence[Argument], *, timeout_ms: int, **options: Any
    ) -> PendingReply:
        delay_s = min(self.replica_delay_s, timeout_ms / 1000)
        return self._run(script, keys, args, delay_s=delay_s, acked=int(delay_s == self.replica_delay_s))

    def _run(
        self, script: Script, keys: Sequence[bytes], args: Sequence[Argument], *, delay_s: float, acked: int | None
    ) -> PendingReply:
        if self.before_scripts:
            self.before_scripts.pop(0)()
        reply = PendingReply()
        if self.next_error is None:
            outcome = super().run(script, keys, args)
        else:
            outcome = PendingReply()
            outcome.set_exception(self.next_error)
        delay_s += self.next_reply_delay_s
        self.next_error = None
        self.next_reply_delay_s = 0

        def deliver() -> None:
            error = outcome.exception()
            if reply.cancelled():
                return
            if error is not None:
                reply.set_exception(error)
            else:
                reply.set_result(outcome.result() if acked is None else (outcome.result(), acked))

        if delay_s:
            asyncio.get_running_loop().call_later(delay_s, deliver)
        else:
            asyncio.get_running_loop().call_soon(deliver)
        return reply

    def _publish(self, channel: bytes, message: bytes) -> None:
        for subscriber in self._subscribers:
            subscriber(channel, message)
