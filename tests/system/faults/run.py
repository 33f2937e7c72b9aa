"""One run: start servers and clients, cause faults, repair them, read everything, and check the history."""

import asyncio
import logging
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from redbroker.base.errors import KafkaError
from redbroker.engine.log.log import Bounds, Log, Read, ReadResult
from redbroker.engine.metadata.topic import Topic
from redbroker.settings.config import Settings
from redbroker.wire.records import iter_records, read_header
from tests.support.any_release import open_engine
from tests.system.faults.cache import CACHE_OPTIONS, REWRITE_EARLY, a_cache
from tests.system.faults.checker import Policy, Verdict, check
from tests.system.faults.history import History, read_history, value_of
from tests.system.faults.lossy import a_lossy_world
from tests.system.faults.move_faults import MOVE_FAULTS
from tests.system.faults.nemesis import FAULTS, MEMBER_FAULTS, STREAM_FAULTS, TWO_COPIES, Nemesis
from tests.system.faults.place import BURIED, COPIES, JOBS, ORDERS, PAYMENTS, QUIET, RECEIPTS, REMINDERS, REMOTE, TASKS
from tests.system.faults.queue_clients import MEMBERS, describe_queue, prepare
from tests.system.faults.reminder_clients import wait_for_reminders
from tests.system.faults.rolling import REMINDER_CLIENTS, REMOTE_QUEUES, has_version
from tests.system.faults.service_faults import SERVICE_FAULTS
from tests.system.faults.services import (
    PROCESS_FAULTS,
    SERVICES,
    describe_services,
    draw_services,
    start_services,
    wait_for_work,
)
from tests.system.faults.stream_clients import find_anomalies, finish_streams
from tests.system.faults.tier_faults import TIER_FAULTS
from tests.system.faults.versions import TODAY, Version
from tests.system.faults.voter_faults import VOTER_FAULTS
from tests.system.faults.world import DURABLE, World, a_world

ALL = "all"
ONE = "one"
READ_COMMITTED = (PAYMENTS, RECEIPTS, REMINDERS)
LOGGED = re.compile(r"\[(warning|error|critical) *\] (.*)")
FINAL_S = 30.0
BEGIN_S = 120.0
SHARDS = 2
LATE = {"unseen", "stalled-group", "idle-member", "late-job", "open-too-long"}
"""Anomalies that only say that something has taken too long."""
UNFINISHED = {
    "-handlers-": {"unhandled"},
    "-runs-": {"record-unhandled", "job-unended"},
    "-members-": {"lost-job", "stuck-job"},
}
"""What each kind of client leaves if it is killed, because it has not ended in time."""

PLAIN = (
    "confluent-writes",
    "aiokafka-writes",
    "engine-writes",
    "confluent-reads",
    "engine-reads",
    "confluent-joins",
    "aiokafka-joins",
    "sdk-writes",
    "sdk-reads",
    "sdk-joins",
    "acks-one-writes",
    "remote-sdk-writes",
    "remote-sdk-reads",
    "remote-sdk-joins",
)
TRANSACTIONAL = (
    "confluent-transactions",
    "raw-transactions",
    "sdk-transactions",
    "confluent-chains",
    "confluent-chains",
    "sdk-chains",
    "committed-reads",
    "stable-offsets",
    "remote-sdk-transactions",
    "remote-sdk-chains",
)
FEW = (
    "confluent-writes",
    "engine-writes",
    "sdk-writes",
    "sdk-reads",
    "confluent-joins",
    "acks-one-writes",
    "confluent-transactions",
    "sdk-transactions",
    "confluent-chains",
    "committed-reads",
)
STREAMS = ("orders-writes", "events-writes", "streams", "streams")
QUEUES = ("jobs-writes", "delayed-writes", *MEMBERS, "confluent-members", "sdk-members", *REMOTE_QUEUES)
HANDLERS = ("tasks-writes", "sdk-handlers", "remote-sdk-handlers")
EVERY = (*PLAIN, *TRANSACTIONAL, *HANDLERS, *STREAMS, *QUEUES, *REMINDER_CLIENTS)
BOTH_WAYS = ("tasks-writes", *dict.fromkeys(kind for kind in EVERY if REMOTE + kind.removeprefix(REMOTE) in EVERY))
"""The SDK through workers, and the same clients on Redis."""
LOADS = {
    "all": EVERY,
    "plain": PLAIN,
    "transactions": TRANSACTIONAL,
    "handlers": HANDLERS,
    "streams": STREAMS,
    "queues": QUEUES,
    "reminders": REMINDER_CLIENTS,
    "sdk": BOTH_WAYS,
    "few": FEW,
    "services": SERVICES,
}
"""The clients of a run."""
AGAIN = ("confluent-rereads", "engine-rereads")
"""Further clients if topics are tiered."""
TIERED = {"remote.storage.enable": "true", "local.retention.ms": "3000"}


@dataclass(frozen=True)
class Plan:
    """The parameters of a run; the same plan and seed cause the same faults."""

    seed: int = 1
    seconds: float = 60.0
    cluster: bool = True
    shards: int = 0
    """With voters: the number of masters, which have two replicas each."""
    spare: bool = False
    """Three copies with min.insync.replicas=2. Only one of them fails at a time."""
    sentinel: bool = False
    """With `spare`: Sentinel instead of a cluster."""
    tier: bool = False
    """All topics are tiered, and Redis keeps only the last seconds."""
    cache: bool = False
    """A neighbour keeps each master full of keys that it may evict."""
    service: bool = False
    """A master and its replica behind the model of Redis Cloud."""
    lossy: str | None = None
    """One of the set-ups in `lossy.py`, whose storage loses acknowledged records. Its clients are `SERVICES`."""
    draws: int = 4
    """With the clients `SERVICES`: how many services there are."""
    alone: bool = False
    """One fault at a time, which shows the pause of each."""
    moves: bool = False
    """Only the faults of `move_faults.py`. With voters, the masters then form a Redis Cluster."""
    workers: int = 2
    partitions: int = 6
    rate: float = 60.0
    """Records per second of each writer."""
    held_s: tuple[float, float] = (0.5, 8.0)
    between_s: float = 3.0
    quiet_s: float = 10.0
    binary: str | None = None
    clients: Sequence[str] = PLAIN
    rounds: Sequence[Sequence[str]] = ()
    """Faults per round, instead of random ones."""
    policy: Policy = field(default_factory=Policy)
    released: Version | None = None
    """Workers and apps begin with this version."""


@dataclass
class Outcome:
    """The result of a run."""

    plan: Plan
    verdict: Verdict
    skipped: dict[str, str]
    codes: dict[str, int | None]
    history: Path
    seconds: float
    server: str

    @property
    def valid(self) -> bool:
        """Whether there is no forbidden anomaly, and every client exited cleanly."""
        return self.verdict.valid and all(code == 0 for code in self.codes.values())

    @property
    def has_timed_out(self) -> bool:
        """Whether the run has failed, but only in ways that a slow machine can cause."""
        codes = set(self.codes.values())
        killed_clients = [name for name, code in self.codes.items() if code is None]
        explained = set(LATE)
        for kind, anomalies in UNFINISHED.items():
            if any(kind in name for name in killed_clients):
                explained |= anomalies
        return not self.valid and codes <= {0, None} and self.verdict.fatal().keys() <= explained

    def raise_if_timed_out(self) -> None:
        """Raise TimeoutError, so that pytest says how busy the machine was."""
        if self.has_timed_out:
            raise TimeoutError(f"exit codes: {self.codes}, findings: {self.verdict.findings}")


def rounds(nemesis: Nemesis, plan: Plan) -> None:
    """Cause the faults of the plan, or random ones until the time is over."""
    if plan.rounds:
        for faults in plan.rounds:
            nemesis.round(list(faults))
            wait_for_work(nemesis.world)
            time.sleep(plan.between_s)
        return
    deadline = time.monotonic() + plan.seconds
    while time.monotonic() < deadline:
        nemesis.round()
        wait_for_work(nemesis.world)
        time.sleep(plan.between_s)


def run(plan: Plan, history: Path, faults: Callable[[Nemesis, Plan], None] = rounds) -> Outcome:
    """Run a plan; `faults` is called while the clients work."""
    if plan.lossy:
        return run_lossy(plan, history, faults)
    began = time.monotonic()
    services = draw_services(plan.seed, plan.draws, "redbroker") if plan.clients == SERVICES else []
    setup = {"cluster": plan.cluster, "shards": plan.shards, "workers": plan.workers, "binary": plan.binary}
    setup |= {"spare": plan.spare, "sentinel": plan.sentinel, "service": plan.service, "redis_cluster": plan.moves}
    workers = History(history, "workers")
    version = plan.released or TODAY
    if plan.cache:
        setup["options"] = (*DURABLE, *CACHE_OPTIONS, *REWRITE_EARLY)
    with (
        a_world(history, tier=plan.tier, version=version, listener=partial(note, workers), **setup) as world,
        a_cache(world) if plan.cache else nullcontext(),
    ):
        names = topics_of(plan)
        if services:
            clients = ()
        elif plan.tier and ALL in names:
            clients = (*plan.clients, *AGAIN)
        else:
            clients = tuple(plan.clients)
        log = History(history, "nemesis")
        server = world.server
        asyncio.run(create(world.storage.url, names, TIERED if plan.tier else {}, spare=plan.spare))
        for kind in clients:
            topic = topic_of(kind)
            own = version if has_version(kind) else TODAY
            world.client(kind, topic, names[topic], plan.rate, late=topic == PAYMENTS, version=own)
        work_begins(history, clients)
        start_services(world, services, plan.rate, version)
        about = {"node_timeout_s": world.node_timeout_s, "server": server, "voters": world.voters}
        log.add("run", "ok", seed=plan.seed, service=plan.service, **about)
        possible = VOTER_FAULTS if world.voters else FAULTS | MOVE_FAULTS
        if plan.service:
            possible = SERVICE_FAULTS
        if ORDERS in names:
            possible = {**possible, **STREAM_FAULTS}
        if JOBS in names:
            possible = {**possible, **MEMBER_FAULTS}
        if plan.tier:
            possible = {**possible, **TIER_FAULTS}
        if services:
            possible = {**possible, **PROCESS_FAULTS}
        if plan.moves:
            possible = MOVE_FAULTS
        loaded_topics = names | {service.name: service.handler.partitions for service in services}
        nemesis = Nemesis(world, log, plan.seed, loaded_topics, plan.held_s, possible)
        if plan.spare or plan.alone:
            nemesis.together = [1]
        if plan.spare:
            nemesis.faults = {name: begin for name, begin in possible.items() if name not in TWO_COPIES}
        faults(nemesis, plan)
        codes = end_quietly(world, log, plan.quiet_s)
        if world.bucket is not None:
            requests = [each.partition(" ")[0] for each in world.bucket.requests if "/log/" in each]
            copied = requests.count("PUT")
            read = requests.count("GET")
            log.add("bucket", "ok", copied=copied, read=read)
            logging.getLogger(__name__).info("%d objects were written to the bucket, and %d parts read", copied, read)
        if REMINDERS in names:
            # Workers must append the last events by themselves.
            asyncio.run(wait_for_reminders(f"kafka://{world.bootstrap}", history, names[REMINDERS]))
        finish(world, history, names, plan.clients)
        describe_services(world.storage.url, history, services)
    verdict = check(read_history(history), plan.policy)
    return Outcome(plan, verdict, nemesis.skipped, codes, history, time.monotonic() - began, server)


def run_lossy(plan: Plan, history: Path, faults: Callable[[Nemesis, Plan], None]) -> Outcome:
    """Run services on a storage that loses acknowledged records; `faults` is called while they work."""
    assert plan.lossy
    began = time.monotonic()
    services = draw_services(plan.seed, plan.draws, "kafka" if plan.lossy == "kafka" else "redbroker")
    version = plan.released or TODAY
    listener = partial(note, History(history, "workers"))
    log = History(history, "nemesis")
    with a_lossy_world(plan.lossy, history, services, binary=plan.binary, version=version, listener=listener) as lossy:
        world = lossy.world
        start_services(world, services, plan.rate, version)
        log.add("run", "ok", seed=plan.seed, node_timeout_s=0, server=lossy.server)
        nemesis = Nemesis(world, log, plan.seed, topics={}, held_s=plan.held_s, faults=lossy.faults | PROCESS_FAULTS)
        faults(nemesis, plan)
        codes = end_quietly(world, log, plan.quiet_s)
        describe_services(world.storage.url, history, services)
    verdict = check(read_history(history), plan.policy)
    for op in read_history(history):
        if (op["by"], op["f"]) == ("nemesis", "note"):  # otherwise a run could pass without a loss
            verdict.add("fault-failed", True, f"{op['name']}: {op['error']}")
    return Outcome(plan, verdict, nemesis.skipped, codes, history, time.monotonic() - began, lossy.server)


def end_quietly(world: World, history: History, quiet_s: float) -> dict[str, int | None]:
    """Let the clients work without faults for a while. Then stop them, and return their exit codes."""
    history.add("quiet", "ok")
    time.sleep(quiet_s)
    codes = world.end_clients()
    history.add("ended", "ok", codes=codes)
    return codes


def note(history: History, line: str) -> None:
    """Write warnings and errors of a worker to the history."""
    if found := LOGGED.search(line):
        history.add("log", "info", level=found[1], text=found[2])


def topic_of(kind: str) -> str:
    """The topic that a client uses."""
    kind = kind.removeprefix(REMOTE)
    if kind in HANDLERS:
        return TASKS
    if kind in STREAMS:
        return ORDERS
    if kind in QUEUES:
        return JOBS
    if kind in REMINDER_CLIENTS:
        return REMINDERS
    return PAYMENTS if kind in TRANSACTIONAL else ONE if kind == "acks-one-writes" else ALL


def topics_of(plan: Plan) -> dict[str, int]:
    """The topics that a run creates, and their numbers of partitions. Services create their own."""
    if plan.clients == SERVICES:
        return {}
    partitions = {ALL: plan.partitions, ONE: 3, PAYMENTS: 4, ORDERS: 4, JOBS: 2, TASKS: 4, BURIED: 1, REMINDERS: 4}
    names = {name: partitions[name] for name in sorted({topic_of(kind) for kind in plan.clients})}
    outputs = {PAYMENTS: RECEIPTS, ORDERS: COPIES, TASKS: BURIED}
    return names | {
        output: partitions.get(output, partitions[name]) for name, output in outputs.items() if name in names
    }


def work_begins(history: Path, clients: Sequence[str]) -> None:
    """Wait until every kind of client has had its first success."""
    wanted = set(clients)
    deadline = time.monotonic() + BEGIN_S
    while wanted and time.monotonic() < deadline:
        time.sleep(0.2)
        for op in read_history(history):
            if op["type"] == "ok" and op["f"] in ("send", "poll", "stable", "ready", "acquire", "handle"):
                wanted.discard(op["by"].rpartition("-")[0])
    if wanted:
        raise RuntimeError(f"clients that did not begin: {sorted(wanted)}")


async def create(storage: str, topics: dict[str, int], configs: Mapping[str, str], *, spare: bool = False) -> None:
    """The topics of the run."""
    async with open_engine(Settings(storage_url=storage, replicas=1)) as engine:
        if spare:
            await engine.topics.configs.change_broker({"min.insync.replicas": "2"})
        for name, partitions in topics.items():
            await engine.topics.create(name, partitions, configs)
        if JOBS in topics:
            await prepare(engine)


def finish(world: World, history: Path, topics: dict[str, int], clients: Sequence[str]) -> None:
    """Read every partition and all committed offsets at the end."""
    log = History(history, "final")
    asyncio.run(read_all(world.storage.url, log, topics))
    if ORDERS in topics:
        asyncio.run(compare_streams(world.storage.url, log))
    if JOBS in topics:
        asyncio.run(describe_jobs(world.storage.url, log))
    for client in ("confluent", "aiokafka", "sdk"):
        if f"{client}-joins" in clients:
            committed(world, log, f"{ALL}-{client}", ALL, topics[ALL])
    for client in ("confluent", "sdk"):
        if f"{client}-chains" in clients:
            committed(world, log, f"{PAYMENTS}-{client}", PAYMENTS, topics[PAYMENTS])
    log.close()


async def read_all(storage: str, history: History, topics: dict[str, int]) -> None:
    """Read all partitions from log start to log end with the engine."""
    async with open_engine(Settings(storage_url=storage, replicas=1)) as engine:
        for name, partitions in topics.items():
            topic = await engine.topics.ensure(name)
            for partition in range(partitions):
                await read_one(engine.log, topic, partition, history, committed=name in READ_COMMITTED)


async def compare_streams(storage: str, history: History) -> None:
    """Let streams process what is left, and compare their outputs with their inputs."""
    await finish_streams(storage)
    async with open_engine(Settings(storage_url=storage, replicas=1)) as engine:
        await find_anomalies(engine, history)


async def describe_jobs(storage: str, history: History) -> None:
    """Write down what is left of the queue, and its dead letters."""
    async with open_engine(Settings(storage_url=storage, replicas=1)) as engine:
        await describe_queue(engine, history)


async def read_one(log: Log, topic: Topic, partition: int, history: History, *, committed: bool = False) -> None:
    """Read one partition; `complete` is false if its end was not reached in time.

    `committed`: as a consumer with read_committed does.
    """
    deadline = time.monotonic() + FINAL_S
    name = f"{topic.name}:{partition}"
    bounds: Bounds | KafkaError | None = None
    while not isinstance(bounds, Bounds) and time.monotonic() < deadline:
        (bounds,) = await log.bounds([(topic, partition)])
        if not isinstance(bounds, Bounds):
            await asyncio.sleep(0.2)
    if not isinstance(bounds, Bounds):
        history.add("end", "ok", log=name, start=0, end=0, complete=False)
        return
    offset = bounds.log_start_offset
    while offset < bounds.high_watermark and time.monotonic() < deadline:
        (result,) = await log.read([Read(topic, partition, offset, 1 << 20, committed=committed)], max_bytes=1 << 20)
        if not isinstance(result, ReadResult) or not result.batches:
            await asyncio.sleep(0.2)
            continue
        history.add("poll", "ok", log=name, records=list(records_of(result)))
        if topic.name == JOBS:  # a compaction appends one, because a log must end with a batch
            markers = [each.base_offset for each in result.batches if read_header(each.batch).control]
            history.add("markers", "ok", log=name, offsets=markers)
        offset = result.batches[-1].next_offset
    complete = offset >= bounds.high_watermark
    history.add("end", "ok", log=name, start=bounds.log_start_offset, end=bounds.high_watermark, complete=complete)


def records_of(result: ReadResult) -> Iterator[tuple[int, int, str]]:
    """Offset, leader epoch and value of each record, without markers and aborted transactions."""
    aborted = list(result.aborted)
    skipped = set()
    for each in result.batches:
        header = read_header(each.batch)
        while aborted and aborted[0].first_offset < each.next_offset:
            skipped.add(aborted.pop(0).producer_id)
        if header.control:
            skipped.discard(header.producer_id)
        elif not (header.transactional and header.producer_id in skipped):
            for record in iter_records(each.batch):
                at = each.base_offset + record.offset - header.base_offset
                yield at, each.leader_epoch, value_of(bytes(record.value or b""))


def committed(world: World, history: History, group: str, topic: str, partitions: int) -> None:
    """The committed offsets of a group, and the end offset of each one's leader epoch."""
    from confluent_kafka import Consumer, TopicPartition

    consumer = Consumer({"bootstrap.servers": world.bootstrap, "group.id": group}, logger=QUIET)
    try:
        found = consumer.committed([TopicPartition(topic, each) for each in range(partitions)], timeout=20)
    finally:
        consumer.close()
    ends = asyncio.run(epoch_ends(world.storage.url, topic, [(each.partition, each.leader_epoch) for each in found]))
    for each, end in zip(found, ends, strict=True):
        if each.offset >= 0:
            epoch = -1 if each.leader_epoch is None else each.leader_epoch
            history.add(
                "committed",
                "ok",
                log=f"{topic}:{each.partition}",
                group=group,
                offset=each.offset,
                epoch=epoch,
                epoch_end=end,
            )


async def epoch_ends(storage: str, name: str, wants: list[tuple[int, int | None]]) -> list[int]:
    """The end offset of each leader epoch of a partition; -1 if it is unknown."""
    async with open_engine(Settings(storage_url=storage, replicas=1)) as engine:
        topic = await engine.topics.ensure(name)
        asked = [(topic, partition, epoch) for partition, epoch in wants if epoch is not None and epoch >= 0]
        found = iter(await engine.log.epoch_end(asked))
        ends = []
        for _, epoch in wants:
            end = next(found) if epoch is not None and epoch >= 0 else None
            ends.append(-1 if end is None or isinstance(end, KafkaError) else end.end_offset)
        return ends
