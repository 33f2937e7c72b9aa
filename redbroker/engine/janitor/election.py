"""Elects the process that maintains while no worker runs.

The elected process holds a lease. Another one takes it when it has ended, or at once if it has a higher `Rank`. The
lease only saves work: two processes that maintain at once do no harm. So the holder goes on while it cannot renew,
and if the lease stays out of reach until a round is overdue, all processes maintain.

A process can only stand in for others if it does the same. So those with other settings of the janitor have an election
of their own, and so do those of a Redis user that lacks a permission.
"""

import asyncio
import contextlib
import logging
import math
import os
import secrets
import socket
import zlib
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import MetaKeys
from redbroker.engine.scripts import script
from redbroker.settings.config import DEFAULTS

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.janitor.intervals import Intervals
    from redbroker.engine.metadata.workers import Workers
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

JANITOR_SETTINGS = (
    "retention_check_ms",
    "retention_bytes_check_ms",
    "compaction_check_ms",
    "compaction_dirty_bytes_min",
    "memory_throttle_share",
)
"""The settings that decide when something is deleted."""
SENDER_LEASE_FACTOR = 3
"""The lease of a mere sender is this many times `janitor_lease_ms`, so that it costs little."""
FIRST_STEPS = 3
"""A process stands after so many steps. A script or a command has usually ended by then."""
SENDER_STEPS = 2
"""A mere sender asks so many steps later than a reader, which would take the lease from it anyway."""
HINDERED_S = 60.0
"""How long a process has a lower rank after a master did not respond to it. All others ask within that time."""
TERM_S_MIN = 300.0
"""A newer holder does not make way for that reason. The master may be away for all, and compactions must end."""
RESIGN_S = 0.5
"""How long a process that ends waits for Redis. Otherwise its lease expires."""
UNREACHABLE = (ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.REQUEST_TIMED_OUT)


class Rank(NamedTuple):
    """How well a process is suited, the weightiest reason first."""

    reads: bool = False
    reaches_all_masters: bool = False
    sees_shortage: bool = False
    """Memory is short. An idle or dead holder does not know that yet."""

    def encode(self) -> int:
        """Return a number that is higher for a better rank."""
        return 4 * self.reads + 2 * self.reaches_all_masters + self.sees_shortage


class Outcome(NamedTuple):
    """The reply of elect.lua."""

    wait_ms: int
    holder_rank: int
    trimmed_ago_ms: int


class Election:
    """The part of one process in the election. `user` is its Redis user."""

    def __init__(
        self,
        storage: Storage,
        settings: Settings,
        workers: Workers,
        pressure: Pressure,
        intervals: Intervals,
        user: str,
    ) -> None:
        self._storage = storage
        self._settings = settings
        self._workers = workers
        self._pressure = pressure
        self._intervals = intervals
        self._user = user
        self._keys = MetaKeys(settings.key_prefix)
        self._now_s = asyncio.get_running_loop().time
        self._holder = f"{socket.gethostname()} {os.getpid()} {secrets.token_hex(4)}"
        self._step_count = 0
        self._due_s = 0.0
        self._changed_s = math.inf  # when `changed` was called; in `_due_s`, an older reply would overwrite it
        self._asked_with: object = None  # the situation at the last request; in another one, it asks at once
        self._held_key: bytes | None = None
        self._hindered_until_s = -math.inf
        self._elected_s = 0.0
        self._failing_since_s = math.inf  # since when the requests for the lease fail
        self._lacks_permission = False
        self.has_only_senders = False
        """Whether the last request has found no worker, and a mere sender as the holder."""
        self.trimmed_s = self._now_s()
        """When the last round of retention was. It passes to the next holder, which may never live that long itself."""

    @property
    def is_elected(self) -> bool:
        """Whether this process maintains for the others, as far as it knows."""
        return self._held_key is not None

    def changed(self) -> None:
        """Ask soon, because the holder may have resigned."""
        self._changed_s = min(self._changed_s, self._now_s())

    def note_error(self, error: KafkaError) -> None:
        """Make way for other processes if this error of the janitor may not happen to them.

        With `_lacks_permission`, this process stands in a separate election for its Redis user. After an unreachable
        master, it has a lower rank for `HINDERED_S`, unless it was elected less than `TERM_S_MIN` ago.
        """
        if error.code is ErrorCode.CLUSTER_AUTHORIZATION_FAILED:
            self._lacks_permission = True
        elif error.code in UNREACHABLE and self._now_s() - self._elected_s >= TERM_S_MIN:
            self._hindered_until_s = self._now_s() + HINDERED_S

    async def step(self, *, reads: bool) -> None:
        """Take or renew the lease if that is due. Call it every `Intervals.step_s`. Raises KafkaError.

        The lease elects the process that runs retention and compaction while no worker does. `reads` is False for a
        process that only sends: it asks later and less often, because a reader outranks it. Unless memory is short, a
        new process skips its first steps, so that short scripts never take part. If its rank, its lease key or the
        presence of workers has changed, it asks at once.
        """
        self._step_count += 1
        delay_steps = 0 if reads or self.is_elected else SENDER_STEPS
        if self._step_count < FIRST_STEPS + delay_steps and not self._pressure.is_memory_short:
            return
        is_due = self._now_s() >= min(self._due_s, self._changed_s) + delay_steps * self._intervals.step_s
        if not is_due and self._asked_with == self._describe_situation(reads):
            return
        lease_ms = self._settings.janitor_lease_ms * (1 if reads else SENDER_LEASE_FACTOR)
        self._due_s = self._now_s() + lease_ms / 1000 / 2
        self._changed_s = math.inf
        self._asked_with = self._describe_situation(reads)
        if self._workers.live() and not reads:  # an idle sender does not notice by itself that the last worker died
            await self._workers.refresh()
        if self._workers.live():
            self._held_key = None
            self._failing_since_s = math.inf
            self.has_only_senders = False
            return
        if self._pressure.is_memory_short and not reads:  # an idle sender does not notice that a shortage is over
            await self._pressure.check()
        await self._stand(self._rank(reads), lease_ms)

    async def claim_topic(self, name: str) -> bool:
        """Take or renew the lease to compact a topic for all its senders. Return False if another one has it."""
        lease_ms = self._settings.janitor_lease_ms + 2 * self._intervals.get_compaction_ms()
        outcome = await self._claim(self._build_key() + f":topic:{name}".encode(), Rank(), lease_ms)
        return outcome.wait_ms == 0

    async def resign(self) -> None:
        """End the lease if this process has it, and notify the others. Give up after an error or `RESIGN_S`."""
        key = self._held_key
        self._held_key = None
        if key is not None:
            with contextlib.suppress(KafkaError, TimeoutError):
                async with asyncio.timeout(RESIGN_S):
                    await self._claim(key, Rank(), lease_ms=0)

    async def _stand(self, rank: Rank, lease_ms: int) -> None:
        """Try to take or renew the lease. If another process keeps it, ask again when it ends.

        The key changes if this process turns out to lack a permission; then it first gives up its old lease.
        `trimmed_s`, the time of the last round of retention, passes from holder to holder through Redis.
        """
        key = self._build_key()
        if self.is_elected and key != self._held_key:
            if self._lacks_permission:  # its round was not complete, so the next holder need not wait
                self.trimmed_s -= 2 * self._settings.retention_check_ms / 1000
            await self.resign()
        outcome = await self._claim(key, rank, lease_ms)
        self.has_only_senders = outcome.holder_rank < Rank(reads=True).encode()
        if outcome.wait_ms:
            self._held_key = None
            self._due_s = self._now_s() + outcome.wait_ms / 1000
        elif not self.is_elected:
            log.debug("No worker runs, and this process is elected to maintain the topics.")
            self._held_key = key
            self._elected_s = self._now_s()
            self.trimmed_s = self._now_s() - outcome.trimmed_ago_ms / 1000

    async def _claim(self, key: bytes, rank: Rank, lease_ms: int) -> Outcome:
        """Take or renew a lease, or with a `lease_ms` of 0 end it. A `wait_ms` of 0 in the outcome means success.

        A process that Redis does not permit to ask, or whose requests fail for too long, counts as elected: it is
        better that several processes maintain than none. Otherwise a failure raises KafkaError.
        """
        trimmed_ago_ms = round((self._now_s() - self.trimmed_s) * 1000)
        arguments = (self._holder, rank.encode(), lease_ms, trimmed_ago_ms)
        try:
            reply = await self._storage.run(script("elect"), (key, self._keys.changes), arguments, fail_fast=True)
        except KafkaError as error:
            self._failing_since_s = min(self._failing_since_s, self._now_s())
            if error.code is not ErrorCode.CLUSTER_AUTHORIZATION_FAILED and not self._has_failed_too_long(lease_ms):
                raise
            return Outcome(wait_ms=0, holder_rank=rank.encode(), trimmed_ago_ms=trimmed_ago_ms)
        self._failing_since_s = math.inf
        return Outcome._make(reply)

    def _has_failed_too_long(self, lease_ms: int) -> bool:
        """Return whether a round would be overdue if the holder had died. A failover of the lease ends sooner."""
        interval_ms = 0 if self._pressure.is_memory_short else self._settings.retention_check_ms
        return self._now_s() - self._failing_since_s > max(lease_ms, interval_ms) / 1000

    def _describe_situation(self, reads: bool) -> object:
        return self._rank(reads), self._build_key(), bool(self._workers.live())

    def _rank(self, reads: bool) -> Rank:
        return Rank(
            reads=reads,
            reaches_all_masters=self._now_s() >= self._hindered_until_s,
            sees_shortage=self._pressure.is_memory_short,
        )

    def _build_key(self) -> bytes:
        """Return the key of the lease for which this process stands.

        Processes with other settings of the janitor, or that lack a permission, cannot do the work of the others. So
        each such difference gives another key, and with it another election.
        """
        values = {name: getattr(self._settings, name) for name in JANITOR_SETTINGS}
        differences = [f"{name}={value}" for name, value in values.items() if value != DEFAULTS[name]]
        if self._lacks_permission:
            differences.append(f"user={self._user}")
        if not differences:
            return self._keys.maintainer
        return b"%b:%08x" % (self._keys.maintainer, zlib.crc32(" ".join(differences).encode()))
