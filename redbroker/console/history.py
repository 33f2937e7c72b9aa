"""The rates of topics and the lag of groups in the last hour, for lists and charts.

Redis stores only the current state, so the console samples it while it runs:

    run ─► sample ─► logs and lags        the newest state, for lists
                 └─► Series               one value per topic or group and sample, for charts

A sample that Redis did not answer is a gap. Larger clusters are sampled less often.
"""

from __future__ import annotations

import asyncio
import logging
import time
from array import array
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.lag import rank_by_lag
from redbroker.admin.reports.lag import LagRow, build_lag_rows
from redbroker.base.errors import KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.health.memory import RecentMemory

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.health.status import PartitionStatus
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(__name__)

SAMPLES_MAX = 720
INTERVAL_S = 5.0
"""Time between two samples: 720 of them are one hour."""
INTERVAL_MAX_S = 120.0
CPU_SHARE_MAX = 0.02
"""How much of a core the samples may use. If one takes longer, the next comes later."""
FRESH_S = 1.0
"""Pages use samples up to this age. If they need a newer one, they wait `WAIT_S` for it."""
WAIT_S = 1.0
OVERDUE_S = 10.0
PARTITIONS_MAX = 50_000
"""Partitions of topics, and of groups, in a sample. Those of further topics and groups are left out."""
GROUPS_AT_ONCE = 50
ALL = ""
"""Stands for all topics together in the chart of the traffic."""

Logs = Mapping[str, Sequence["PartitionStatus | None"]]
"""The partitions of each topic. None: Redis did not reply."""


class TopicState(NamedTuple):
    """All partitions of a topic together. A value is None if it is not known."""

    messages: int | None = None
    nbytes: int | None = None
    newest_ms: int | None = None
    """The largest timestamp."""
    rate: float | None = None
    """Records per second since the sample before."""
    bucket_bytes: int = 0
    memory: int | None = None
    """Bytes of all keys in Redis, also of delayed jobs."""


class Sample(NamedTuple):
    """What Redis reported at one time, in seconds since 1970."""

    time_s: float
    logs: Logs
    topics: Mapping[str, TopicState]
    lag_rows: Sequence[LagRow]
    is_whole: bool = False
    """False if Redis has not answered all questions."""


class Series:
    """The last values of many names, which are all sampled at the same times."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, Mapping[str, int], array[float]]] = deque(maxlen=SAMPLES_MAX)

    def add(self, time_s: float, values: Mapping[str, Sequence[float]]) -> None:
        """Add one sample. Each name has the same number of values."""
        before = self._samples[-1][1] if self._samples else {}
        places = before if before.keys() == values.keys() else {name: place for place, name in enumerate(values)}
        self._samples.append((time_s, places, array("d", (each for name in places for each in values[name]))))

    def of(self, name: str) -> list[tuple[float, Sequence[float] | None]]:
        """The time and the values of each sample; None for a gap."""
        found: list[tuple[float, Sequence[float] | None]] = []
        for time_s, places, numbers in self._samples:
            width = len(numbers) // len(places) if places else 0
            place = places.get(name)
            found.append((time_s, None if place is None else numbers[place * width : (place + 1) * width]))
        return found


def steady_clock() -> Callable[[], float]:
    """A clock in seconds since 1970 that never jumps."""
    began_s = time.time() - time.monotonic()
    return lambda: began_s + time.monotonic()


class History:
    """Samples the cluster while `run` runs. All other methods only read what it has stored."""

    def __init__(
        self,
        engine: Engine,
        now_s: Callable[[], float] | None = None,
        cpu_s: Callable[[], float] = time.thread_time,
    ) -> None:
        self._engine = engine
        self._cpu_s = cpu_s
        self._now_s = steady_clock() if now_s is None else now_s
        self.since_s = self._now_s()
        """Since when there are samples, in seconds since 1970."""
        self._newest = self._before = Sample(0.0, {}, {}, ())
        self._recent_memory = RecentMemory(engine.storage, engine.settings.key_prefix)
        self.memory: Mapping[str, Sequence[int | None]] = {}
        """The memory of each partition at the newest sample."""
        self._ends = Series()
        self._lags = Series()
        self._charted_s = 0.0
        self._charted_ends: Mapping[str, int] = {}
        self._appended = 0
        self._cost_s = 0.0
        self._sampling: asyncio.Task[None] | None = None

    # --- read --------------------------------------------------------------------------------------------------

    @property
    def logs(self) -> Logs:
        """The partitions of each topic at the newest sample."""
        return self._newest.logs

    @property
    def topics(self) -> Mapping[str, TopicState]:
        """The state of each topic at the newest sample."""
        return self._newest.topics

    @property
    def lag_rows(self) -> Sequence[LagRow]:
        """The rows of `redbroker lag` at the newest sample, the largest lag first."""
        return self._newest.lag_rows

    @property
    def is_current(self) -> bool:
        """False if the newest sample lacks something that Redis did not answer, or if the next one is overdue."""
        return self._newest.is_whole and self._now_s() < self._due_s(INTERVAL_S) + OVERDUE_S

    def rate(self, topic: str) -> float | None:
        """The records per second of a topic now, or None if it is unknown."""
        return self.topics.get(topic, TopicState()).rate

    def rates(self, topic: str) -> list[float | None]:
        """The records per second of each partition now. None if it is unknown, for example of a new topic."""
        before = self._before
        now = self._newest
        return rates(before.logs.get(topic, ()), now.logs.get(topic, ()), now.time_s - before.time_s)

    def traffic(self, topic: str = ALL) -> list[tuple[float, float | None]]:
        """The time of each sample in seconds since 1970, and the records per second since the one before.

        Without a topic, these are the records of all topics.
        """
        found: list[tuple[float, float | None]] = []
        before_s = 0.0
        before = None
        for time_s, values in self._ends.of(topic):
            end = None if values is None else values[0]
            grown = None if end is None or before is None or end < before else end - before
            found.append((time_s, None if grown is None else grown / (time_s - before_s)))
            before_s = time_s
            before = end
        return found[1:]

    def lag(self, group: str) -> list[tuple[float, float | None, float | None]]:
        """The time of each sample in seconds since 1970, and the lag in records and in seconds; None in a gap."""
        return [(time_s, *(values or (None, None))) for time_s, values in self._lags.of(group)]

    # --- sample ------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Sample until cancelled."""
        try:
            while True:
                await asyncio.sleep(max(0.0, self._due_s(INTERVAL_S) - self._now_s()))
                if self._now_s() >= self._due_s(INTERVAL_S):  # otherwise a page has sampled meanwhile
                    await asyncio.wait({self._sample_task()})
        finally:
            if self._sampling is not None:
                self._sampling.cancel()

    async def refresh(self) -> None:
        """Sample now, unless the newest sample is fresh enough. Waits at most `WAIT_S`."""
        if self._now_s() >= self._due_s(FRESH_S):
            await asyncio.wait({self._sample_task()}, timeout=WAIT_S)

    def _due_s(self, interval_s: float) -> float:
        """When the next sample may begin."""
        return self._newest.time_s + min(INTERVAL_MAX_S, max(interval_s, self._cost_s / CPU_SHARE_MAX))

    def _sample_task(self) -> asyncio.Task[None]:
        """The sample that is being read, or a new one."""
        if self._sampling is None:
            self._sampling = asyncio.create_task(self._sample())
        return self._sampling

    async def _sample(self) -> None:
        began_s = self._cpu_s()
        logs: Logs = {}
        lags: dict[str, list[LagRow]] = {}
        is_whole = False
        try:
            logs = await self._read_logs()
            lags, is_whole = await self._read_lags()
        except KafkaError as error:
            log.debug("A sample is missing: %s", error)
        except Exception:
            log.exception("A sample is missing.")
        finally:
            self._sampling = None
        time_s = self._now_s()
        before = self._newest
        topics = {
            name: state_of(before.logs.get(name, ()), found, time_s - before.time_s) for name, found in logs.items()
        }
        for name, state in topics.items():
            if None not in (sizes := self.memory[name]):
                topics[name] = state._replace(memory=sum(filter(None, sizes)))
        rows = sorted((row for found in lags.values() for row in found), key=rank_by_lag)
        is_whole = is_whole and all(map(all, logs.values()))
        self._before, self._newest = before, Sample(time_s, logs, topics, rows, is_whole)
        if time_s - self._charted_s >= INTERVAL_S * 0.9:
            self._chart(time_s, logs, lags)
        self._cost_s = self._cpu_s() - began_s

    async def _read_logs(self) -> Logs:
        await self._engine.topics.reload()
        wanted: list[tuple[Topic, int]] = []
        for _, topic in sorted(self._engine.topics.all().items()):
            if len(wanted) + topic.partitions <= PARTITIONS_MAX:  # sums of a part would be wrong
                wanted += [(topic, number) for number in range(topic.partitions)]
        found: dict[str, list[PartitionStatus | None]] = {}
        memory: dict[str, list[int | None]] = {}
        states = await self._engine.status.partitions(wanted)
        sizes = await self._recent_memory.of(wanted, states)
        for (topic, _), status, nbytes in zip(wanted, states, sizes, strict=True):
            found.setdefault(topic.name, []).append(status)
            memory.setdefault(topic.name, []).append(nbytes)
        self.memory = memory
        return found

    async def _read_lags(self) -> tuple[dict[str, list[LagRow]], bool]:
        """The rows of each group, and whether Redis has answered for all."""
        names = sorted(each.name for each in await self._engine.groups.list())
        found: dict[str, list[LagRow]] = {}
        left = PARTITIONS_MAX
        is_whole = True
        for some in split_into_chunks(names[: self._engine.settings.metrics_groups_max], GROUPS_AT_ONCE):
            lags = await self._engine.lags.read(some, partitions_max=left)
            left -= sum(len(each.partitions) for each in lags if not isinstance(each, KafkaError))
            if left <= 0:  # the last groups may lack partitions
                break
            is_whole = is_whole and not any(isinstance(each, KafkaError) for each in lags)
            found |= {
                name: build_lag_rows(name, each)
                for name, each in zip(some, lags, strict=True)
                if not isinstance(each, KafkaError)
            }
        return found, is_whole

    def _chart(self, time_s: float, logs: Logs, lags: Mapping[str, list[LagRow]]) -> None:
        ends = {name: sum(each.log_end_offset for each in found if each) for name, found in logs.items() if all(found)}
        before = self._charted_ends
        self._appended += sum(max(0, end - before.get(name, end)) for name, end in ends.items())
        self._charted_s = time_s
        self._charted_ends = ends
        charted = {name: (end,) for name, end in list(ends.items())[: self._engine.settings.metrics_topics_max]}
        if ends:
            charted[ALL] = (self._appended,)
        lagging = {
            name: (sum(row["lag"] or 0 for row in rows), max((row["lag_s"] or 0.0 for row in rows), default=0.0))
            for name, rows in lags.items()
            if not any(row["error"] for row in rows)
        }
        self._ends.add(time_s, charted)
        self._lags.add(time_s, lagging)


def rates(
    before: Sequence[PartitionStatus | None], now: Sequence[PartitionStatus | None], elapsed_s: float
) -> list[float | None]:
    """Return the records per second of each partition. A topic that was created again has none at first."""
    return [
        (new.log_end_offset - old.log_end_offset) / elapsed_s
        if old and new and elapsed_s > 0 and new.log_end_offset >= old.log_end_offset
        else None
        for old, new in zip(before, now, strict=False)
    ]


def state_of(
    before: Sequence[PartitionStatus | None], now: Sequence[PartitionStatus | None], elapsed_s: float
) -> TopicState:
    """Return the state of a topic. If a partition is unknown, so are the sums."""
    known = [each for each in now if each]
    if not known or len(known) < len(now):
        return TopicState()
    newest_ms = max(each.newest_ms for each in known)
    grown = [rate for rate in rates(before, now, elapsed_s) if rate is not None]
    return TopicState(
        sum(each.log_end_offset - each.log_start_offset for each in known),
        sum(each.nbytes for each in known),
        None if newest_ms < 0 else newest_ms,
        sum(grown) if grown else None,
        sum(each.bucket_bytes for each in known),
    )
