"""The rates of topics and the lag of groups in the last hour, for lists and charts.

Redis stores only the current state, so the console samples it while it runs:

    run ─► sample ─► logs and lags        the newest state, for lists
                 └─► Series               one value per topic or group and sample, for charts

A sample that Redis did not answer is a gap. Larger clusters are sampled less often.
"""

import asyncio
import logging
import time
from array import array
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.lag import rank_by_lag
from redbroker.admin.reports.dead_letters import DeadLetterRow, load_open_dead_letters
from redbroker.admin.reports.delayed_events import DelayedEventsRow, summarize_topics
from redbroker.admin.reports.lag import LagRow, build_lag_rows
from redbroker.admin.reports.service_facts import ServiceFacts, load_service_facts
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.background import start_own_task
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after
from redbroker.base.types import split_into_chunks
from redbroker.base.units import AtMost
from redbroker.engine.health.memory import RecentMemory
from redbroker.features.streams.storage import applications  # noqa: F401  else `load_service_facts` imports it while a page waits
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag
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
FACTS_WAIT_S = 1.0
OVERDUE_S = 10.0
PARTITIONS_MAX = 50_000
"""Partitions of topics, and of groups, in a sample. Those of further topics and groups are left out."""
GROUPS_AT_ONCE = 50
ALL_TOPICS = ""
"""Stands for all topics together in the chart of the traffic."""

Logs = Mapping[str, Sequence["PartitionStatus | None"]]
"""The partitions of each topic. None: Redis did not reply."""
GroupLags = Mapping[str, "GroupLag | KafkaError"]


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
    """Bytes of all keys in Redis, also of delayed jobs and events."""
    delayed_events: DelayedEventsRow | None = None


class Sample(NamedTuple):
    """What Redis reported at one time, in seconds since 1970."""

    time_s: float
    logs: Logs
    topics: Mapping[str, TopicState]
    lag_rows: Sequence[LagRow]
    group_lags: GroupLags
    is_complete: bool = False
    """False if Redis has not answered all requests."""


class SeriesSample(NamedTuple):
    """The values of all names at one time."""

    time_s: float
    indexes: Mapping[str, int]
    """The position of each name. To save memory, samples with the same names share this mapping."""
    numbers: Sequence[float]
    """The values of the first name, then those of the second, and so on."""


class Series:
    """The last values of many names, which are all sampled at the same times."""

    def __init__(self) -> None:
        self._samples: deque[SeriesSample] = deque(maxlen=SAMPLES_MAX)

    def add(self, time_s: float, values: Mapping[str, Sequence[float]]) -> None:
        """Add one sample. Each name has the same number of values."""
        # To save memory, share the mapping from names to positions with the last sample if the names are the same.
        indexes = self._samples[-1].indexes if self._samples else {}
        if indexes.keys() != values.keys():
            indexes = {name: index for index, name in enumerate(values)}
        numbers = array("d", chain.from_iterable(values[name] for name in indexes))
        self._samples.append(SeriesSample(time_s, indexes, numbers))

    def get_points(self, name: str) -> list[tuple[float, Sequence[float] | None]]:
        """Return the time of each sample, and the values that it has for this name, or None if it has none."""
        points: list[tuple[float, Sequence[float] | None]] = []
        for time_s, indexes, numbers in self._samples:
            index = indexes.get(name)
            if index is None:
                points.append((time_s, None))
            else:
                # `numbers` is flat: the values of the first name, then those of the second, and so on.
                values_per_name = len(numbers) // len(indexes)
                points.append((time_s, numbers[index * values_per_name : (index + 1) * values_per_name]))
        return points


def create_steady_clock() -> Callable[[], float]:
    """Return a clock in seconds since 1970 that does not jump when the time of the system is set."""
    offset_s = time.time() - time.monotonic()
    return lambda: offset_s + time.monotonic()


class History:
    """Samples the logs of all topics and the lag of all groups, and keeps the last hour for lists and charts.

    `run` takes samples regularly, and `refresh` takes one for a page. Only these and the `load_` methods call Redis.
    """

    def __init__(
        self,
        engine: Engine,
        now_s: Callable[[], float] | None = None,
        cpu_s: Callable[[], float] = time.thread_time,
    ) -> None:
        self._engine = engine
        self._cpu_s = cpu_s
        self._now_s = create_steady_clock() if now_s is None else now_s
        self.since_s = self._now_s()
        """Since when there are samples, in seconds since 1970."""
        self._newest = Sample(time_s=0.0, logs={}, topics={}, lag_rows=(), group_lags={})
        self._previous = self._newest
        self._recent_memory = RecentMemory(engine.storage, engine.settings.key_prefix)
        self.memory: Mapping[str, Sequence[int | None]] = {}
        """The memory of each partition at the newest sample."""
        self._end_offsets = Series()
        self._lags = Series()
        self._charted_s = 0.0
        self._charted_ends: Mapping[str, int] = {}
        self._appended_total = 0
        self._cost_s = 0.0
        """The CPU time that the newest sample took."""
        self._sampling: asyncio.Task[None] | None = None
        self._facts_load: asyncio.Task[ServiceFacts | None] | None = None
        self._facts_sample = self._newest
        """The sample with which `_facts_load` has begun."""
        self._clean_topics: set[str] = set()
        """The topics that were seen without open dead letters, in the newest sample or since."""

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
        return self._newest.is_complete and self._now_s() < self._compute_next_sample_s(INTERVAL_S) + OVERDUE_S

    def get_rate(self, topic: str) -> float | None:
        """Return the current records per second of a topic, or None if that is unknown."""
        return self.topics.get(topic, TopicState()).rate

    def get_partition_rates(self, topic: str) -> list[float | None]:
        """Return the records per second of each partition between the last two samples, or None where unknown.

        The list is empty for a topic that is not in both samples, such as a new one.
        """
        previous_logs = self._previous.logs.get(topic, ())
        newest_logs = self._newest.logs.get(topic, ())
        return compute_rates(previous_logs, newest_logs, self._newest.time_s - self._previous.time_s)

    def get_traffic(self, topic: str = ALL_TOPICS) -> list[tuple[float, float | None]]:
        """Return the time of each sample in seconds since 1970, and the records per second since the one before.

        The rate is None if this sample or the one before lacks the topic, or if the end offsets have decreased. Without
        a topic, return the rate of all topics together.
        """
        points: list[tuple[float, float | None]] = []
        previous_s = 0.0
        previous_end = None
        for time_s, values in self._end_offsets.get_points(topic):
            end = None if values is None else values[0]
            rate = None
            if end is not None and previous_end is not None and end >= previous_end:
                rate = (end - previous_end) / (time_s - previous_s)
            points.append((time_s, rate))
            previous_s = time_s
            previous_end = end
        return points[1:]  # the first sample has no predecessor, and so no rate

    def get_lag(self, group: str) -> list[tuple[float, float | None, float | None]]:
        """Return (time in seconds since 1970, lag in records, lag in seconds) of a group for each sample.

        Both lags are None if the group could not be read for that sample.
        """
        points: list[tuple[float, float | None, float | None]] = []
        for time_s, values in self._lags.get_points(group):
            lag, lag_s = values or (None, None)
            points.append((time_s, lag, lag_s))
        return points

    # --- sample ------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Sample until cancelled."""
        try:
            await repeat_after("The sampling of the cluster", self._sample_if_due, self._sleep_until_due)
        finally:
            if self._sampling is not None:
                self._sampling.cancel()
            if self._facts_load is not None:
                self._facts_load.cancel()

    async def _sleep_until_due(self) -> None:
        await asyncio.sleep(max(0.0, self._compute_next_sample_s(INTERVAL_S) - self._now_s()))

    async def _sample_if_due(self) -> None:
        if self._now_s() >= self._compute_next_sample_s(INTERVAL_S):  # otherwise a page has sampled meanwhile
            await self._start_or_join_sample()

    async def refresh(self) -> None:
        """Sample now, unless the newest sample is fresh enough. Waits at most `WAIT_S`."""
        if self._now_s() >= self._compute_next_sample_s(FRESH_S):
            await asyncio.wait({self._start_or_join_sample()}, timeout=WAIT_S)

    async def load_service_facts(self) -> ServiceFacts | None:
        """Return the facts for the map of services, with the lags of the newest sample. Waits at most `FACTS_WAIT_S`.

        They are loaded once for each sample, and only if a page asks. Return None if they cannot be read in time.
        """
        if self._facts_load is None or (self._facts_load.done() and self._facts_sample is not self._newest):
            self._facts_sample = self._newest
            self._facts_load = start_own_task(self._read_service_facts(self._newest.group_lags))
        facts_load = self._facts_load
        await asyncio.wait({facts_load}, timeout=FACTS_WAIT_S)
        return facts_load.result() if facts_load.done() else None

    async def _read_service_facts(self, group_lags: GroupLags) -> ServiceFacts | None:
        try:
            return await load_service_facts(self._engine, ADMIN_EXTENSIONS, group_lags)
        except KafkaError as error:
            log.debug("The services are not known: %s", error)
            return None

    async def load_dead_letters(self, request: ReportRequest) -> list[DeadLetterRow]:
        """Return the open dead letters that the reader may see. Raises KafkaError.

        A topic without any is not read again until the next sample. The others are, so that a repair shows at once.
        """
        clean_topics = self._clean_topics  # a new sample may replace it meanwhile
        read_topics = {name for name in self.topics if request.allows(Permission.READ_TOPIC, name)}
        rows = await load_open_dead_letters(self._engine, request, skipped_topics=clean_topics)
        clean_topics.update(read_topics - {row["topic"] for row in rows})
        return rows

    def _compute_next_sample_s(self, interval_s: float) -> float:
        """Return when the next sample may begin: `interval_s` after the newest, or later if it took much CPU time."""
        affordable_interval_s = max(interval_s, self._cost_s / CPU_SHARE_MAX)
        return self._newest.time_s + min(INTERVAL_MAX_S, affordable_interval_s)

    def _start_or_join_sample(self) -> asyncio.Task[None]:
        """Return the task that reads a sample now. Start one if there is none."""
        if self._sampling is None:
            self._sampling = start_own_task(self._sample())
        return self._sampling

    async def _sample(self) -> None:
        """Read the logs and lags from Redis, and store them as the newest sample. After an error, it is incomplete."""
        began_s = self._cpu_s()
        logs: Logs = {}
        lags: dict[str, list[LagRow]] = {}
        group_lags: GroupLags = {}
        delayed_events = {}
        is_complete = False
        try:
            logs = await self._read_logs()
            lags, group_lags, is_complete = await self._read_lags()
            delayed_events = await summarize_topics(self._engine)
        except KafkaError as error:
            log.debug("A sample is missing: %s", error)
        except Exception:
            log.exception("A sample is missing.")
        finally:
            self._sampling = None
        time_s = self._now_s()
        previous = self._newest
        topics = {}
        for name, partitions in logs.items():
            state = summarize_partitions(previous.logs.get(name, ()), partitions, time_s - previous.time_s)
            sizes = self.memory[name]
            if None not in sizes:
                state = state._replace(memory=sum(size or 0 for size in sizes))
            topics[name] = state._replace(delayed_events=delayed_events.get(name))
            # A partition is None if Redis has not replied for it.
            if not all(partitions):
                is_complete = False
        lag_rows = sorted(chain.from_iterable(lags.values()), key=rank_by_lag)
        self._previous = previous
        self._newest = Sample(time_s, logs, topics, lag_rows, group_lags, is_complete)
        self._clean_topics = {name for name, state in topics.items() if state.messages == 0}
        # Pages cause extra samples, but charts get only about one point per `INTERVAL_S`. The factor is a tolerance for
        # a sample that comes slightly early.
        if time_s - self._charted_s >= INTERVAL_S * 0.9:
            self._add_to_charts(time_s, logs, lags)
        self._cost_s = self._cpu_s() - began_s

    async def _read_logs(self) -> Logs:
        """Read and return the status of each partition by topic, and store their memory in `self.memory`.

        Topics that do not fit into `PARTITIONS_MAX` are left out.
        """
        await self._engine.topics.reload()
        partitions: list[tuple[Topic, int]] = []
        for _, topic in sorted(self._engine.topics.all().items()):
            if len(partitions) + topic.partitions <= PARTITIONS_MAX:  # whole topics only, for correct sums
                partitions += [(topic, partition) for partition in range(topic.partitions)]
        logs: dict[str, list[PartitionStatus | None]] = {}
        memory: dict[str, list[int | None]] = {}
        statuses = await self._engine.status.load_partitions(partitions)
        sizes = await self._recent_memory.estimate_bytes(partitions, statuses)
        for (topic, _), status, nbytes in zip(partitions, statuses, sizes, strict=True):
            logs.setdefault(topic.name, []).append(status)
            memory.setdefault(topic.name, []).append(nbytes)
        self.memory = memory
        return logs

    async def _read_lags(self) -> tuple[dict[str, list[LagRow]], GroupLags, bool]:
        """Return the lag rows and the lags of each group up to `PARTITIONS_MAX`, and whether Redis has sent all."""
        all_names = sorted(group.name for group in await self._engine.groups.list())
        rows_by_group: dict[str, list[LagRow]] = {}
        group_lags: dict[str, GroupLag | KafkaError] = {}
        partitions_left = PARTITIONS_MAX
        is_complete = True
        for names in split_into_chunks(all_names[: self._engine.settings.metrics_groups_max], GROUPS_AT_ONCE):
            lags = await self._engine.lags.read(names, partitions_max=partitions_left)
            partitions_left -= sum(len(lag.partitions) for lag in lags if not isinstance(lag, KafkaError))
            if partitions_left <= 0:  # the limit may have cut off partitions of these groups, so omit them
                break
            for name, lag in zip(names, lags, strict=True):
                group_lags[name] = lag
                if isinstance(lag, KafkaError):
                    is_complete = False
                    continue
                rows_by_group[name] = build_lag_rows(name, lag)
        return rows_by_group, group_lags, is_complete

    def _add_to_charts(self, time_s: float, logs: Logs, lags: Mapping[str, list[LagRow]]) -> None:
        """Add a point to the charts of each topic and group that could be read completely, and of all topics."""
        ends = {}  # for each topic, the sum of its log end offsets
        for name, partitions in logs.items():
            if all(partitions):
                ends[name] = sum(status.log_end_offset for status in partitions if status)
        # The total counts only growth, so that it does not jump when a topic is created or deleted.
        for name, end in ends.items():
            previous_end = self._charted_ends.get(name, end)
            self._appended_total += max(0, end - previous_end)
        self._charted_s = time_s
        self._charted_ends = ends
        charted_topics = list(ends)[: self._engine.settings.metrics_topics_max]
        topic_values = {name: (ends[name],) for name in charted_topics}
        if ends:
            topic_values[ALL_TOPICS] = (self._appended_total,)
        group_values = {}
        for name, rows in lags.items():
            if not any(row["error"] for row in rows):
                total_lag = sum(row["lag"] or 0 for row in rows)
                longest_lag_s = max((row["lag_s"] or 0.0 for row in rows), default=0.0)
                group_values[name] = (total_lag, longest_lag_s)
        self._end_offsets.add(time_s, topic_values)
        self._lags.add(time_s, group_values)


def compute_rates(
    before: Sequence[PartitionStatus | None], now: Sequence[PartitionStatus | None], elapsed_s: float
) -> list[float | None]:
    """Return the records per second of each partition between two samples that are `elapsed_s` apart.

    A rate is None if a sample lacks the status, or if the end offset has decreased, as when the topic was created
    again.
    """
    partition_rates: list[float | None] = []
    for old, new in zip(before, now, strict=False):
        if old and new and elapsed_s > 0 and new.log_end_offset >= old.log_end_offset:
            partition_rates.append((new.log_end_offset - old.log_end_offset) / elapsed_s)
        else:
            partition_rates.append(None)
    return partition_rates


def summarize_partitions(
    before: Sequence[PartitionStatus | None], now: Sequence[PartitionStatus | None], elapsed_s: float
) -> TopicState:
    """Return the totals of a topic from the statuses of its partitions in the newest sample, `now`.

    `before` is the sample `elapsed_s` earlier, for the rate. If a status in `now` is None, the totals would be too
    small, so return an empty `TopicState`.
    """
    statuses = [status for status in now if status]
    if not statuses or len(statuses) < len(now):
        return TopicState()
    newest_ms = max(status.newest_ms for status in statuses)
    known_rates = [rate for rate in compute_rates(before, now, elapsed_s) if rate is not None]
    return TopicState(
        messages=AtMost(sum(status.log_end_offset - status.log_start_offset for status in statuses)),
        nbytes=sum(status.nbytes for status in statuses),
        newest_ms=None if newest_ms < 0 else newest_ms,  # negative if no partition has a timestamp
        rate=sum(known_rates) if known_rates else None,
        bucket_bytes=sum(status.bucket_bytes for status in statuses),
    )
