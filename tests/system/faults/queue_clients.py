"""Clients of a job queue: they send delayed jobs, and handle jobs as members of one share group.

    jobs-writes ─────────────────────────► log ──► confluent-members   through workers
    delayed-writes ─► delayed records ─────┘  ├──► engine-members      without a worker
                                              └──► sdk-members         `app.queue`, in both ways
                                                         └── rejected, or without success ──► dead letters

Members accept most jobs, and release, reject or forget others. Locks are short, and faults kill and pause members. Each
member writes down what it got, what it acknowledged, and whether that was confirmed. `queue_checker.py` compares this.
"""

import asyncio
import random
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any, Literal

from redbroker import Job, RedBroker, Retry
from redbroker.base.errors import KafkaError
from redbroker.client.remote.engine import RemoteEngine
from redbroker.engine import Engine
from redbroker.engine.log.log import Bounds
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.delayed import new_id
from redbroker.engine.shares.reader import Delivery, ShareReader
from redbroker.engine.shares.shares import (
    Acknowledgement,
    AcquiredRange,
    ShareLimits,
    SharePartition,
    ShareRules,
    ShareState,
)
from redbroker.features.jobs.app.stores import create_queue_store
from redbroker.features.jobs.remote.reader import WorkerReader
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch, iter_records, read_header
from tests.support.any_release import open_engine
from tests.support.apps import instance_of
from tests.system.faults.history import History, payload, value_of
from tests.system.faults.place import ATTEMPTS, DELIVERY_S, JOBS, LETTERS, LOCK_S, QUIET, RETRY_S, TICKS, Place
from tests.system.faults.stream_clients import read

MEMBERS = ("confluent-members", "engine-members", "sdk-members")
CONFIGS = {
    "share.auto.offset.reset": "earliest",
    "share.record.lock.duration.ms": str(LOCK_S * 1_000),
    "share.delivery.count.limit": str(ATTEMPTS),
    "errors.deadletterqueue.topic.name": LETTERS,
}
"""Of the share group."""
LETTER_CONFIGS = {"errors.deadletterqueue.group.enable": "true"}

DELAYS_S = ((0.2, 1.0), (1.0, 5.0), (5.0, 20.0))
REPEATED = 0.2
"""How many calls are repeated although they have succeeded, as if the reply was lost."""
UNIQUE = 0.3
KEYS = 10
"""How many delayed jobs have one of these unique keys."""
POISON_EVERY = 50
"""Each such job fails at every attempt."""
KEEP_S = 20
"""Finished jobs are deleted after this time, at the next check."""
RECORDS_MAX = 20
BUSY_MAX = 100
"""The most jobs that a member handles at once."""
FINISH_S = 60.0
"""At the end of a run, members give up if the oldest unfinished jobs stay the same for so long."""

Kind = Literal["accept", "release", "reject", "renew"]
Jobs = list[tuple[int, int]]
"""Offset and attempts of each job."""
LockEnds = dict[tuple[int, int, int], float]
"""The earliest end of the first lock of each job, by partition, offset and attempts."""
LOCK_ENDS: ContextVar[LockEnds] = ContextVar("lock_ends")


async def prepare(engine: Engine) -> None:
    """Configure the share group, and create the topic of its dead letters."""
    await engine.topics.create(LETTERS, 1, LETTER_CONFIGS)
    await engine.topics.configs.change_group(JOBS, CONFIGS)


def is_poison(value: str) -> bool:
    """Whether a job always fails."""
    return int(value.rpartition(":")[2]) % POISON_EVERY == POISON_EVERY - 1


# --- producers ------------------------------------------------------------------------------------------------


async def delayed_writes(place: Place) -> None:
    """Send jobs with a delay. A call that fails, or seems to, is repeated with the same id."""
    place.writes(acks=-1, idempotent=True)
    waiting: set[asyncio.Task[None]] = set()
    async with engine_of(place) as engine:
        topic = await engine.topics.ensure(place.topic)
        while not place.stop.is_set():
            for partition in range(place.partitions):
                task = asyncio.create_task(one_delayed(place, engine, topic, partition))
                waiting.add(task)
                task.add_done_callback(waiting.discard)
            await asyncio.sleep(place.partitions / place.rate)
        await asyncio.gather(*waiting)


def engine_of(place: Place) -> AbstractAsyncContextManager[Any]:
    """The engine that the SDK has for the URL of a client."""
    settings = Settings(storage_url=place.url, replicas=1)
    if place.direct:
        return open_engine(settings)
    return RemoteEngine.of_url(settings, place.name)


async def one_delayed(place: Place, engine: Any, topic: Topic, partition: int) -> None:
    """One job, and its lines in the history.

    As in the SDK, the deadline also ends a call that still waits to be sent: Redis knows an id only for two minutes.
    """
    (value,) = place.next_values(partition)
    log = place.log(partition)
    delay_s = random.uniform(*random.choice(DELAYS_S))
    id = new_id()
    key = f"{partition}-{random.randrange(KEYS)}" if random.random() < UNIQUE else ""
    due_ms = int((time.time() + delay_s) * 1_000)
    place.history.add("delay", "invoke", value=value, due=time.monotonic() + delay_s, key=key)
    batch = build_batch([(0, due_ms, None, payload(value), ())])
    if place.direct:
        add = partial(engine.delayed.add, topic, partition, JOBS, batch, due_ms, id=id, unique=key)
    else:
        add = partial(
            create_queue_store(engine, JOBS, DELIVERY_S).add, topic, partition, id, batch, due_ms, 0, key, False
        )
    deadline = time.monotonic() + DELIVERY_S
    again = random.random() < REPEATED
    while True:
        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                stored = await add() == id
        except TimeoutError:
            place.history.add("send", "info", log=log, values=[value], error="no reply in time")
            return
        except KafkaError as error:
            if not error.retriable:
                place.history.add("send", "info", log=log, values=[value], error=str(error))
                return
            await asyncio.sleep(RETRY_S)
            continue
        if not again:
            break
        again = False
        await asyncio.sleep(random.uniform(0, 2))
    place.history.add("delay", "ok" if stored else "fail", value=value)
    place.history.add("send", "ok" if stored else "fail", log=log, values=[value], offsets=[None])


# --- members without a worker ------------------------------------------------------------------------------------


async def engine_members(place: Place) -> None:
    """A member that uses the engine. At the end of the run, it continues until all jobs are finished."""
    place.history.add("open", "ok", role="member", group=JOBS, direct=True)
    async with open_engine(Settings(storage_url=place.storage, replicas=1)) as engine:
        topic = await engine.topics.ensure(place.topic)
        partitions = [(topic, number) for number in range(place.partitions)]
        member = EngineMember(place, engine, topic)
        backlog = Backlog(engine, topic)
        while not place.replaced:
            if place.stop.is_set() and await backlog.is_over():
                break
            await member.read(partitions)
        await asyncio.gather(*member.handling)


class EngineMember:
    """Reads jobs, and handles each delivery in a task of its own."""

    def __init__(self, place: Place, engine: Engine, topic: Topic) -> None:
        self.place = place
        self.engine = engine
        self.topic = topic
        self.name = f"{place.name}-{new_id()}"
        self.handling: set[asyncio.Task[None]] = set()
        self.starts: dict[int, int] = defaultdict(int)
        self.reader = ShareReader(
            engine.shares,
            engine.log,
            JOBS,
            self.name,
            lambda: ShareRules.of(self.settings),
            engine.dead_letters.copy,
            keep=True,
        )

    @property
    def settings(self) -> Settings:
        """The settings of the group."""
        return self.engine.topics.configs.group_settings(JOBS)

    async def read(self, partitions: Sequence[tuple[Topic, int]]) -> None:
        """Get some jobs, or wait for them."""
        if len(self.handling) >= BUSY_MAX:
            await asyncio.wait(self.handling, return_when=asyncio.FIRST_COMPLETED)
        began = time.monotonic()
        results = await self.reader.read(partitions, max_records=RECORDS_MAX, max_bytes=1 << 20)
        for (_, number), delivery in zip(partitions, results, strict=True):
            if isinstance(delivery, KafkaError):
                self.place.history.add("error", "info", error=str(delivery))
                await asyncio.sleep(RETRY_S)
            elif delivery.ranges:
                values = values_of(delivery)
                jobs = [(offset, attempts, values[offset]) for offset, attempts in offsets_of(delivery.ranges)]
                self.place.history.add(
                    "acquire", "ok", log=self.place.log(number), began=began, until=began + LOCK_S, jobs=jobs
                )
                self._handle(number, delivery.ranges, values, began + LOCK_S)
        if not any(isinstance(each, KafkaError) or each.ranges for each in results):
            await self.reader.wait(partitions, 1.0)

    def _handle(self, number: int, ranges: Sequence[AcquiredRange], values: dict[int, str], until: float) -> None:
        share = self.engine.shares.of(self.topic, number, JOBS)
        for each in ranges:
            jobs = offsets_of([each])
            together = random.random() < 0.5 and not any(is_poison(values[offset]) for offset, _ in jobs)
            for some in [jobs] if together else [[job] for job in jobs]:
                task = asyncio.create_task(self._one(share, some, is_poison(values[some[0][0]]), until))
                self.handling.add(task)
                task.add_done_callback(self.handling.discard)

    async def _one(self, share: SharePartition, jobs: Jobs, poison: bool, until: float) -> None:
        """Handle neighbouring jobs in one of several ways. They are locked at least until `until`."""
        say = partial(self._say, share, jobs, until)
        chance = random.random()
        await asyncio.sleep(random.uniform(0, 0.1))
        if poison or chance < 0.1:
            if random.random() < 0.7:
                await say("release", random.choice((0, 500, 2_000)))
        elif chance < 0.13:
            await say("reject")
        elif chance < 0.16:  # too late, if another member wants them
            await asyncio.sleep(LOCK_S * random.uniform(0.9, 1.5))
            await say("accept")
        else:
            for _ in range(random.randint(1, 4) if chance < 0.2 else 0):
                await asyncio.sleep(LOCK_S * 0.6)
                if not await say("renew"):
                    return
            await say("accept")

    async def _say(self, share: SharePartition, jobs: Jobs, until: float, kind: Kind, delay_ms: int = 0) -> bool:
        """Acknowledge, until there is an answer. Returns whether the member held the jobs.

        A release is not repeated: the member could have acquired the jobs again meanwhile.
        """
        words = {"log": self.place.log(share.topic_partition[1]), "kind": kind, "jobs": jobs}
        said = Acknowledgement(kind, jobs[0][0], jobs[-1][0], delay_ms)
        limits = ShareLimits.of(self.settings)
        self.place.history.add("acknowledge", "invoke", **words)
        deadline = time.monotonic() + DELIVERY_S / 2
        repeated = False
        while True:
            try:
                lost = await share.acknowledge(self.name, limits, [said])
                if not lost and time.monotonic() >= until:
                    await self._note_deletions(share.topic_partition[1])
            except KafkaError as error:
                if time.monotonic() > deadline or not error.retriable or kind == "release":
                    self.place.history.add("acknowledge", "info", **words, error=str(error))
                    return False
                repeated = True
                await asyncio.sleep(RETRY_S)
                continue
            answer = "ok" if not lost else "info" if repeated else "fail"
            self.place.history.add("acknowledge", answer, **words)
            return not lost

    async def _note_deletions(self, number: int) -> None:
        """Write down where the log starts now: the engine confirms each acknowledgement of a deleted job."""
        start = (await bounds_of(self.engine, self.topic, number)).log_start_offset
        if start > self.starts[number]:
            self.starts[number] = start
            self.place.history.add("delete", "ok", log=self.place.log(number), start=start)


def offsets_of(ranges: Sequence[AcquiredRange]) -> Jobs:
    """The jobs in these ranges."""
    return [(offset, each.attempts) for each in ranges for offset in range(each.first_offset, each.last_offset + 1)]


def values_of(delivery: Delivery) -> dict[int, str]:
    """The values of all records in the batches, by offset."""
    return {
        each.base_offset - read_header(each.batch).base_offset + record.offset: value_of(bytes(record.value or b""))
        for each in delivery.batches
        for record in iter_records(each.batch)
    }


class Backlog:
    """The jobs that are left at the end of a run. On a slow machine, the members need minutes for them."""

    def __init__(self, engine: Engine, topic: Topic) -> None:
        self._engine = engine
        self._topic = topic
        self._first_offsets: list[int] = []
        self._deadline_s: float | None = None

    async def is_over(self) -> bool:
        """Whether all jobs are finished and no delayed one is left, or the members make no progress."""
        now_s = time.monotonic()
        if self._deadline_s is None:
            self._deadline_s = now_s + FINISH_S
        try:
            found = [await state_of(self._engine, self._topic, number) for number in range(self._topic.partitions)]
        except KafkaError:
            return now_s > self._deadline_s
        first_offsets = [state.first_offset for state, _, _ in found]
        if first_offsets > self._first_offsets:
            self._first_offsets = first_offsets
            self._deadline_s = now_s + FINISH_S
        is_finished = all(state.first_offset == end and not waiting for state, end, waiting in found)
        return is_finished or now_s > self._deadline_s


async def bounds_of(engine: Engine, topic: Topic, number: int) -> Bounds:
    """Where a partition starts and ends."""
    [bounds] = await engine.log.bounds([(topic, number)])
    if not isinstance(bounds, Bounds):
        raise bounds
    return bounds


async def state_of(engine: Engine, topic: Topic, number: int) -> tuple[ShareState, int, int]:
    """How far the group has read a partition, the log end, and how many delayed jobs wait."""
    bounds = await bounds_of(engine, topic, number)
    state = await engine.shares.of(topic, number, JOBS).describe()
    return state, bounds.log_end_offset, await engine.delayed.count(topic, number)


# --- workers of the SDK's queue ------------------------------------------------------------------------------------


class OnPurpose(Exception):
    """A job fails."""


def record_fetches(place: Place) -> LockEnds:
    """Return a dictionary that gets each job that this task, or one that it starts, fetches from now on.

    A handler cannot see when its job was locked. In a simulation, all members share the reader's class.
    """
    reader_class: Any = ShareReader if place.direct else WorkerReader
    read_jobs = reader_class.read
    lock_ends: LockEnds = {}
    LOCK_ENDS.set(lock_ends)

    async def read_and_record(reader: Any, partitions: Sequence[tuple[Topic, int]], **limits: Any) -> Any:
        lock_end_s = time.monotonic() + LOCK_S
        results = await read_jobs(reader, partitions, **limits)
        own_lock_ends = LOCK_ENDS.get({})
        for (topic, partition), delivery in zip(partitions, results, strict=True):
            if topic.name == JOBS and not isinstance(delivery, KafkaError):
                for offset, attempts in offsets_of(delivery.ranges):
                    own_lock_ends[partition, offset, attempts] = lock_end_s
        return results

    if read_jobs.__name__ != read_and_record.__name__:
        reader_class.read = read_and_record
    return lock_ends


async def sdk_members(place: Place) -> None:
    """An app with a worker. Its jobs wait before they start, and their locks are renewed."""
    lock_ends = record_fetches(place)
    place.history.add("open", "ok", role="member", group=JOBS, direct=place.direct)
    app = RedBroker(place.url, replicas=1)
    retry = Retry(attempts=ATTEMPTS, backoff_s=0.2)
    queue = app.queue(JOBS, lock=LOCK_S, retry=retry, dlq=LETTERS, partitions=place.partitions, keep=KEEP_S)
    ticks = app.queue(TICKS, partitions=1)
    ticks.every("1s", b"tick", unique="tick", skip_if_busy=False)

    @ticks.worker
    async def ignore(tick: bytes) -> None:
        pass

    @queue.worker(concurrency=RECORDS_MAX)
    async def handle(value: bytes, job: Job) -> None:
        log = place.log(job.record.partition)
        offset = job.record.offset
        jobs = [(offset, job.attempt, value_of(value))]
        lock_end_s = lock_ends.pop((job.record.partition, offset, job.attempt), 0)
        place.history.add("acquire", "ok", log=log, began=0, until=lock_end_s, jobs=jobs)
        fails = is_poison(value_of(value))
        chance = random.random()
        await asyncio.sleep(LOCK_S * random.uniform(0.5, 2.5) if chance < 0.05 and not fails else chance / 10)
        fails |= random.random() < 0.1
        kind = "accept" if not fails else "release" if job.attempt < ATTEMPTS else "reject"
        place.history.add("acknowledge", "invoke", log=log, kind=kind, jobs=[(offset, job.attempt)])
        if fails:
            raise OnPurpose

    while not place.stop.is_set():
        try:
            await app.__aenter__()
            break
        except KafkaError as error:  # Redis may be down when a killed process starts again
            place.history.add("error", "info", error=str(error))
            await asyncio.sleep(RETRY_S)
    else:
        return
    try:
        await place.stopped()
        in_redis = open_engine(Settings(storage_url=place.storage, replicas=1))
        async with nullcontext(app.connection.engine) if place.direct else in_redis as engine:
            backlog = Backlog(engine, await engine.topics.ensure(JOBS))
            while not place.replaced and instance_of(app).failure is None:
                if await backlog.is_over():
                    break
                await asyncio.sleep(RETRY_S)
    finally:
        await app.__aexit__(None, None, None)
        for (partition, offset, attempts), lock_end_s in lock_ends.items():
            place.history.add(
                "unstarted", "info", log=place.log(partition), offset=offset, attempts=attempts, until=lock_end_s
            )
    if instance_of(app).failure is not None:
        raise instance_of(app).failure


# --- members with Kafka's protocol ---------------------------------------------------------------------------------


def confluent_members(place: Place) -> None:
    """librdkafka's share consumer, which acknowledges each job."""
    from confluent_kafka import AcknowledgeType, KafkaException, ShareConsumer

    kinds = {"accept": AcknowledgeType.ACCEPT, "release": AcknowledgeType.RELEASE, "reject": AcknowledgeType.REJECT}
    place.history.add("open", "ok", role="member", group=JOBS, direct=False)
    consumer = ShareConsumer(
        {
            "bootstrap.servers": place.bootstrap,
            "group.id": JOBS,
            "share.acknowledgement.mode": "explicit",
            "reconnect.backoff.max.ms": 500,
            "socket.timeout.ms": 10_000,
        },
        logger=QUIET,
    )
    consumer.subscribe([place.topic])
    # A poll can return what the one before it has requested. If that was empty, a slow worker may still be answering an
    # earlier one. After an error, the records can be much older.
    began = time.monotonic()
    before = began
    empty_polls = 0
    failed = False
    while not place.stop.is_set():
        if not failed:
            if empty_polls <= 1:
                began = before
            before = time.monotonic()
        try:
            messages = list(consumer.poll(0.5))
            failed = any(each.error() for each in messages)
            empty_polls = 0 if messages else empty_polls + 1
        except KafkaException as error:
            place.history.add("error", "info", error=str(error))
            place.stop.wait(RETRY_S)
            continue
        jobs: dict[int, list[Any]] = defaultdict(list)
        said: dict[tuple[int, Kind], Jobs] = defaultdict(list)
        for message in messages:
            if error := message.error():
                place.history.add("error", "info", error=str(error))
                continue
            partition = message.partition() or 0
            offset = message.offset() or 0
            value = value_of(message.value())
            attempts = message.delivery_count()
            jobs[partition].append((offset, attempts, value))
            chance = random.random()
            kind: Kind = "release" if is_poison(value) or chance < 0.1 else "reject" if chance < 0.13 else "accept"
            consumer.acknowledge(message, kinds[kind])
            said[partition, kind].append((offset, attempts))
        for partition, some in jobs.items():
            place.history.add("acquire", "ok", log=place.log(partition), began=began, until=began + LOCK_S, jobs=some)
        if not said:
            continue
        time.sleep(random.uniform(0, LOCK_S * 1.5) if random.random() < 0.05 else random.uniform(0, 0.1))
        for (partition, kind), acknowledged in said.items():
            place.history.add("acknowledge", "invoke", log=place.log(partition), kind=kind, jobs=acknowledged)
        try:
            answers = {each.partition: error for each, error in consumer.commit_sync(DELIVERY_S).items()}
        except KafkaException as error:
            answers = dict.fromkeys(jobs, error)
        for (partition, kind), acknowledged in said.items():
            error = answers.get(partition, "no answer")
            words: dict[str, Any] = {"log": place.log(partition), "kind": kind, "jobs": acknowledged}
            place.history.add("acknowledge", "info" if error else "ok", **words, error=error and str(error))
    consumer.close()


# --- after the run -------------------------------------------------------------------------------------------------


async def describe_queue(engine: Engine, history: History) -> None:
    """Write to the history how far the group has come, and all dead letters."""
    jobs = await engine.topics.ensure(JOBS)
    for number in range(jobs.partitions):
        state, end, waiting = await state_of(engine, jobs, number)
        history.add(
            "share",
            "ok",
            log=f"{JOBS}:{number}",
            first=state.first_offset,
            next=state.next_offset,
            end=end,
            in_flight=state.in_flight,
            waiting=waiting,
        )
    [ticks] = await read(engine, TICKS)
    times = Counter(tick.timestamp for tick in ticks)
    for each in [each for each in times if times[each] > 1 or each % 1_000]:
        history.add("anomaly", "ok", name="doubled-tick", example=f"{times[each]} jobs of a schedule at {each}")
    history.add("note", "info", name="ticks", error=f"{len(ticks)} in {(max(times) - min(times)) // 1_000} s")
    for some in await read(engine, LETTERS):
        for letter in some:
            topic, partition, offset, attempts = origin_of(letter)
            history.add("letter", "ok", log=f"{topic}:{partition}", offset=int(offset), attempts=int(attempts))


def origin_of(letter: Record) -> tuple[str, str, str, str]:
    """Topic, partition, offset and attempts of a dead letter, from the headers of Kafka or of the SDK."""
    words = {name: (value or b"").decode() for name, value in letter.headers}
    if "redbroker-origin" in words:
        topic, partition, offset, _ = words["redbroker-origin"].split("/")
        return topic, partition, offset, words["redbroker-attempt"]
    topic, partition, offset, attempts = (
        words["__dlq.errors." + name] for name in ("topic", "partition", "offset", "delivery.count")
    )
    return topic, partition, offset, attempts
