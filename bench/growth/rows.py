"""The things that grow, and the operations that are measured with them. An operation leaves their number as it is."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple
from unittest.mock import patch

from bench.growth.stage import TIMEOUT_MS, Stage
from redbroker import Producer, RedBroker, session, tumbling
from redbroker.engine.log.log import Read, ReadResult
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.shares.delayed import new_id
from redbroker.engine.shares.reader import Delivery, ShareReader
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits, ShareRules
from redbroker.features.jobs.storage.job_sets import SetMember
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.security.acls import AclBinding, Operation, PatternType, PermissionType, ResourceType
from redbroker.wire.records import Record, build_batch
from tests.support import tiered

TIMES = 10
"""Size 10 has so many times as much as size 1."""
LIMITS_BY_WORK = {1: 1.5, TIMES: 20.0}
"""Tenfold work has the larger margin: its data no longer fits the caches of the processor, and sorting grows, too."""
AT_ONCE = 500
SESSION_MS = 600_000
POLL_MS = 20
DAY_MS = 86_400_000
STRIDE = 7_919
"""A prime: steps of this length reach each object before they repeat one."""


class Row(NamedTuple):
    """An operation. `work` is the factor by which its work grows. `why` is needed if its result does not show that."""

    title: str
    operation: Callable[[Stage], Awaitable[Any]]
    work: int = 1
    why: str = ""

    @property
    def limit(self) -> float:
        return LIMITS_BY_WORK[self.work]


@dataclass(frozen=True)
class Thing:
    """`size` is the number at size 1. `add` creates as many as the stage needs. For `worker`, see `a_stage`."""

    title: str
    size: int
    add: Callable[[Stage], Awaitable[None]]
    rows: Mapping[str, Row]
    worker: Mapping[str, str] | None = field(default_factory=dict)


def parts(size: int, step: int = AT_ONCE) -> list[range]:
    return [range(at, min(size, at + step)) for at in range(0, size, step)]


def records(keys: Iterable[bytes], age_ms: int = 0) -> list[Record]:
    """Each is a millisecond later than the one before."""
    first_ms = int(time.time() * 1000) - age_ms
    return [Record(offset, first_ms + offset, key, b"1") for offset, key in enumerate(keys)]


async def until(is_true: Callable[[], Awaitable[bool]]) -> None:
    for _ in range(TIMEOUT_MS // POLL_MS):
        if await is_true():
            return
        await asyncio.sleep(POLL_MS / 1000)
    raise TimeoutError(f"the stage was not ready after {TIMEOUT_MS} ms")


async def begin(stage: Stage, partitions: int = 1) -> None:
    """Create the topic `t` with one record."""
    await create(stage, ["t"], partitions)
    await stage.engine.topics.reload()
    await produce(stage)


# --- topics and partitions ---------------------------------------------------------------------------------------


async def create(stage: Stage, names: Iterable[str], partitions: int = 1) -> None:
    topics = [{"name": name, "num_partitions": partitions, "replication_factor": -1} for name in names]
    await stage.ask("create_topics", topics=topics)


async def add_topics(stage: Stage) -> None:
    await begin(stage)
    for part in parts(stage.size):
        await create(stage, (f"topic-{number}" for number in part))


async def add_partitions(stage: Stage) -> None:
    await begin(stage, stage.size)


async def produce(stage: Stage) -> None:
    await stage.produce("t", records([b"key"]))


async def run_producer(stage: Stage) -> None:
    async with Producer(f"kafka://{stage.bootstrap}", preload_topics=False) as producer:
        await producer.send("t", b"1")


async def fetch(stage: Stage, whole: bool = False) -> None:
    await stage.fetch("t", range(stage.size if whole else 1))


async def metadata(stage: Stage, whole: bool = False) -> None:
    await stage.ask("metadata", topics=None if whole else [{"name": "t"}])


async def create_and_delete(stage: Stage) -> None:
    await create(stage, ["new"])
    await stage.ask("delete_topics", topics=[{"name": "new"}], timeout_ms=TIMEOUT_MS)


async def commit(stage: Stage, whole: bool = False, group: str = "g", **member: Any) -> None:
    offsets = [{"partition_index": each, "committed_offset": 1} for each in range(stage.size if whole else 1)]
    topics = [{"topic_id": stage.topic().id, "partitions": offsets}]
    await stage.ask("offset_commit", group_id=group, topics=topics, **member)


# --- groups and members ------------------------------------------------------------------------------------------


async def add_groups(stage: Stage) -> None:
    await begin(stage)
    for number in range(stage.size):  # through the worker, so that it knows them at once
        await commit(stage, group=f"group-{number}")


async def add_members(stage: Stage) -> None:
    await begin(stage)

    async def add(member: str) -> int:
        joins = ConsumerHeartbeat(member, 0, None, None, TIMEOUT_MS, session_timeout_ms=SESSION_MS, topics=("t",))
        return (await stage.engine.groups.consumer_heartbeat("g", joins)).member_epoch

    rarely = stage.engine.settings.model_copy(update={"group_consumer_assignment_interval_ms": SESSION_MS})
    with patch.object(stage.engine.groups, "settings_of", lambda _: rarely):  # one assignment for all is faster
        for part in parts(stage.size - 1):
            await asyncio.gather(*(add(f"member-{number}") for number in part))
    stage.kept["epoch"] = await add("first")


async def join_and_leave(stage: Stage) -> None:
    wishes = {"rebalance_timeout_ms": TIMEOUT_MS, "subscribed_topic_names": ["t"], "topic_partitions": []}
    await stage.ask("consumer_group_heartbeat", group_id="g", member_id="new", **wishes)
    await stage.ask("consumer_group_heartbeat", group_id="g", member_id="new", member_epoch=-1)


async def heartbeat(stage: Stage) -> None:
    await stage.ask("consumer_group_heartbeat", group_id="g", member_id="first", member_epoch=stage.kept["epoch"])


async def commit_as_member(stage: Stage) -> None:
    await commit(stage, member_id="first", generation_id_or_member_epoch=stage.kept["epoch"])


async def new_group(stage: Stage) -> None:
    await commit(stage, group="new")
    await stage.ask("delete_groups", groups_names=["new"])


# --- jobs --------------------------------------------------------------------------------------------------------

LIMITS = ShareLimits(lock_ms=SESSION_MS)


async def add_jobs(stage: Stage) -> None:
    await begin(stage)
    for part in parts(stage.size, 10):
        await stage.produce("t", records(b"job" for _ in part))


async def add_running(stage: Stage) -> None:
    await add_jobs(stage)
    share = stage.engine.shares.of(stage.topic(), 0, "g")
    for _ in range(stage.size):
        await share.acquire("ben", LIMITS, end=stage.size, max_records=1, begin=0)


async def add_delayed(stage: Stage) -> None:
    await begin(stage)
    for part in parts(stage.size):
        await asyncio.gather(*(delay(stage, f"job-{number}", DAY_MS + number) for number in part))


async def delay(stage: Stage, unique: str, delay_ms: int) -> None:
    batch = build_batch(records([b"job"]))
    due_ms = int(time.time() * 1000) + delay_ms
    await stage.engine.delayed.add(stage.topic(), 0, "g", batch, due_ms, id=new_id(), unique=unique)


async def delay_and_cancel(stage: Stage) -> None:
    await delay(stage, "new", DAY_MS)
    if not await stage.engine.delayed.cancel(stage.topic(), 0, "g", "new", id=new_id()):
        raise RuntimeError("the delayed job was not found")


async def finish_job(stage: Stage) -> None:
    """Take one job, and acknowledge it."""
    engine = stage.engine
    topic = stage.topic()
    if "reader" not in stage.kept:
        rules = partial(ShareRules, LIMITS)
        stage.kept["reader"] = ShareReader(engine.shares, engine.log, "g", "ann", rules, lambda *_: None, keep=True)
    async with asyncio.timeout(TIMEOUT_MS / 1000):
        while True:
            [delivery] = await stage.kept["reader"].read([(topic, 0)], max_records=1, max_bytes=1 << 20)
            if not isinstance(delivery, Delivery):
                raise delivery
            if done := [Acknowledgement("accept", *each[:2]) for each in delivery.ranges]:
                await engine.shares.of(topic, 0, "g").acknowledge("ann", LIMITS, done)
                return
            await stage.kept["reader"].wait([(topic, 0)], 1.0)


async def send_and_finish(stage: Stage) -> None:
    await produce(stage)
    await finish_job(stage)


async def due_and_finish(stage: Stage) -> None:
    await delay(stage, "", 0)
    await finish_job(stage)


async def count_jobs(stage: Stage) -> None:
    await stage.engine.shares.of(stage.topic(), 0, "g").describe()
    await stage.engine.delayed.count(stage.topic(), 0)


def build_member() -> SetMember:
    return SetMember(new_id(), "g", "g", due_ms=0, delay_ms=0, batch=build_batch(records([b"job"])))


async def add_set_members(stage: Stage) -> None:
    await begin(stage)
    job_sets = stage.engine.part(JobParts).job_sets
    topic = stage.topic()
    set_id = await job_sets.open(topic, new_id(), b"", final="finish", creator="", unique="", keep_ms=DAY_MS)
    for part in parts(stage.size):
        await job_sets.add(topic, set_id, [build_member() for _ in part])
    stage.kept["set"] = await job_sets.close(topic, set_id, stage.size)


async def add_and_end_member(stage: Stage) -> None:
    """Make all calls of a set for one more member."""
    job_sets = stage.engine.part(JobParts).job_sets
    job_set = stage.topic(), stage.kept["set"]
    member = build_member()
    numbers = await job_sets.add(*job_set, [member])
    await job_sets.mark_sent(*job_set, numbers)
    await job_sets.find_member(*job_set, member.token)
    await job_sets.end_member(*job_set, member.token, "succeeded", b"=")
    [stored] = await job_sets.read_members(*job_set, "all", after=numbers[0] - 1, count=1)
    if stored.outcome != "succeeded":
        raise RuntimeError("the member has not ended")


# --- streams -----------------------------------------------------------------------------------------------------

HOUR = timedelta(hours=1)
STREAMS: dict[str, Callable[[RedBroker, str], Any]] = {
    "count": lambda app, name: app.stream(name).group_by_key().count(store="counts"),
    "window": lambda app, name: app.stream(name).group_by_key().windowed_by(tumbling(HOUR, grace="0s")).count(),
    "session": lambda app, name: app.stream(name).group_by_key().windowed_by(session(HOUR, grace="0s")).count(),
    "join": lambda app, name: app.stream(name).join(
        app.stream("other"), lambda one, other: one, within=HOUR, grace="0s"
    ),
    "history": lambda app, name: app.table(name, history=HOUR),
}
"""What an app does with the topic of this name."""


async def add_records(names: list[str], key: Callable[[int], bytes], stage: Stage) -> None:
    """Let an app process records. It also copies each one to a topic, which shows that its state is committed."""
    await create(stage, ["other", *(f"{name}-done" for name in names)])
    app = RedBroker(stage.storage_url, application_id="growth")
    for name in names:
        built = STREAMS[name](app, name)
        (built if name == "history" else app.stream(name)).to(f"{name}-done")
    stage.kept["app"] = await stage.stack.enter_async_context(app)
    await stage.engine.topics.reload()
    for name in names:
        for part in parts(stage.size):
            await stage.produce(name, records(map(key, part), stage.size - part.start))
        stage.kept[name] = stage.size
    for name in names:
        await until(partial(is_processed, stage, name))


async def is_processed(stage: Stage, name: str) -> bool:
    [bounds] = await stage.engine.log.bounds([(stage.topic(f"{name}-done"), 0)])
    if isinstance(bounds, Exception):
        raise bounds
    return bounds.high_watermark == stage.size


async def process(name: str, stage: Stage) -> None:
    await stage.produce(name, records([b"0"]))
    await stage.fetch(f"{name}-done", [0], stage.kept[name], TIMEOUT_MS)
    stage.kept[name] += 1


async def query(stage: Stage) -> None:
    if not await stage.kept["app"].query("counts").get("1"):
        raise RuntimeError("the store has no count")


# --- ACLs --------------------------------------------------------------------------------------------------------

WITH_ACLS = {"REDBROKER_ACLS": "true"}
CLIENT = "User:ANONYMOUS"
NEW_ACL = {"resource_type": 2, "resource_name": "new", "principal": CLIENT, "host": "*"}
ALLOW = {"operation": Operation.READ, "permission_type": PermissionType.ALLOW}


def acl(kind: ResourceType, prefix: str) -> str:
    return AclBinding(kind, PatternType.PREFIXED, prefix, CLIENT, "*", Operation.ALL, PermissionType.ALLOW).pack()


async def add_acls(stage: Stage) -> None:
    cluster = AclBinding(
        ResourceType.CLUSTER, PatternType.LITERAL, "kafka-cluster", CLIENT, "*", Operation.ALL, PermissionType.ALLOW
    )
    others = (acl(ResourceType.TOPIC, f"other-{number}-") for number in range(stage.size))
    await stage.engine.security.change(acls=dict.fromkeys([cluster.pack(), acl(ResourceType.TOPIC, "t"), *others], ""))

    async def is_allowed() -> bool:
        assert stage.channel is not None
        return not (await stage.channel.ask("describe_acls", **acl_filter("new"))).error_code

    await until(is_allowed)
    await begin(stage)


def acl_filter(name: str | None) -> dict[str, Any]:
    names = {"resource_name_filter": name, "principal_filter": None, "host_filter": None}
    return {**names, "resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}


async def decide(stage: Stage) -> None:
    """A name that the worker has not decided yet."""
    assert stage.channel is not None
    topics = [{"name": f"t-{next(stage.numbers)}"}]
    await stage.channel.ask("metadata", topics=topics, allow_auto_topic_creation=False)


async def add_acl(stage: Stage) -> None:
    await stage.ask("create_acls", creations=[{**NEW_ACL, **ALLOW, "resource_name": f"new-{next(stage.numbers)}"}])


# --- tiered objects ----------------------------------------------------------------------------------------------


async def add_objects(stage: Stage) -> None:
    await stage.engine.topics.create("t", configs=tiered.LOCAL_NOTHING)
    await copy_objects(stage, stage.size)
    if (found := len(await tiered.in_bucket(stage.engine))) < stage.size:
        raise RuntimeError(f"the bucket has {found} objects instead of {stage.size}")


async def copy_objects(stage: Stage, count: int = 1) -> None:
    await tiered.put(stage.engine, stage.topic(), count, size=10_000)
    await tiered.copy(stage.engine, stage.topic())


async def read_object(stage: Stage) -> None:
    read = Read(stage.topic(), 0, 2 * (next(stage.numbers) * STRIDE % stage.size), 1)
    [result] = await stage.engine.log.read([read], max_bytes=1)
    if not (isinstance(result, ReadResult) and result.batches):
        raise RuntimeError(f"no record at offset {read.offset}: {result}")


async def find_time(stage: Stage) -> None:
    offset = 2 * (next(stage.numbers) * STRIDE % stage.size)
    [found] = await stage.engine.log.find_time([(stage.topic(), 0, 1_000 + offset)])
    if not isinstance(found, tuple):
        raise RuntimeError(f"no record has the time of offset {offset}: {found}")


# --- the table ---------------------------------------------------------------------------------------------------

PRODUCE = Row("produce a record", produce)
FETCH = Row("fetch a record", fetch)
COMMIT = Row("commit an offset", commit)
JOIN = Row("join and leave a group", join_and_leave)

THINGS = {
    "topics": Thing(
        "topics",
        500,
        add_topics,
        {
            "produce": PRODUCE,
            "fetch": FETCH,
            "producer": Row(
                "open a producer with `kafka://` and `preload_topics=False`, and send a record", run_producer
            ),
            "metadata": Row("metadata of one", metadata),
            "create": Row("create and delete one", create_and_delete),
            "join": JOIN,
            "list": Row("metadata of all", partial(metadata, whole=True), TIMES),
        },
    ),
    "partitions": Thing(
        "partitions of a topic",
        500,
        add_partitions,
        {
            "produce": PRODUCE,
            "fetch": FETCH,
            "commit": COMMIT,
            "fetch_all": Row("fetch from all", partial(fetch, whole=True), TIMES),
            "commit_all": Row("commit the offsets of all", partial(commit, whole=True), TIMES),
            "assign": Row("assign all to a member", join_and_leave, TIMES),
        },
    ),
    "groups": Thing(
        "groups",
        1_000,
        add_groups,
        {
            "commit": COMMIT,
            "join": JOIN,
            "create": Row("create and delete one", new_group),
            "describe": Row("describe one", lambda stage: stage.ask("describe_groups", groups=["group-1"])),
            "topic": Row("create and delete a topic", create_and_delete),
            "list": Row("list all", lambda stage: stage.ask("list_groups"), TIMES),
        },
    ),
    "members": Thing(
        "members of a group",
        200,
        add_members,
        {
            "heartbeat": Row("heartbeat", heartbeat),
            "commit": Row("commit an offset", commit_as_member),
            "join": Row("one joins and leaves", join_and_leave, TIMES, "each change computes the assignment of all"),
            "describe": Row("describe all", lambda stage: stage.ask("consumer_group_describe", group_ids=["g"]), TIMES),
        },
    ),
    "jobs": Thing(
        "waiting jobs",
        10_000,
        add_jobs,
        {
            "finish": Row("send one, and finish one", send_and_finish),
            "count": Row("count them", count_jobs),
        },
    ),
    "running": Thing(
        "running jobs",
        190,
        add_running,
        {
            "finish": Row("send one, and finish one", send_and_finish),
            "count": Row("count those of each member", count_jobs, TIMES),
        },
    ),
    "delayed": Thing(
        "delayed jobs",
        5_000,
        add_delayed,
        {
            "cancel": Row("send one, and cancel it", delay_and_cancel),
            "finish": Row("send one that is due, and finish it", due_and_finish),
            "count": Row("count them", count_jobs),
        },
    ),
    "set": Thing(
        "members of a job set",
        10_000,
        add_set_members,
        {"end": Row("add one, end it, and read it", add_and_end_member)},
    ),
    "keys": Thing(
        "keys of a task",
        10_000,
        partial(add_records, ["count", "window"], lambda each: b"%d" % each),
        {
            "count": Row("count a record", partial(process, "count")),
            "window": Row("count it in a window", partial(process, "window")),
            "query": Row("query a key", query),
        },
    ),
    "records": Thing(
        "records of a key",
        2_000,
        partial(add_records, ["session", "join", "history"], lambda _: b"0"),
        {
            "session": Row("count a record in a session", partial(process, "session")),
            "join": Row("keep one for a join of streams", partial(process, "join")),
            "history": Row("keep one in the history of a table", partial(process, "history")),
        },
    ),
    "acls": Thing(
        "ACLs",
        2_000,
        add_acls,
        {
            "produce": PRODUCE,
            "decide": Row("check the right for a new name", decide),
            "add": Row("add one", add_acl),
            "list": Row("list all", lambda stage: stage.ask("describe_acls", **acl_filter(None)), TIMES),
        },
        WITH_ACLS,
    ),
    "objects": Thing(
        "tiered objects",
        100,
        add_objects,
        {
            "read": Row("read one", read_object),
            "time": Row(
                "find a record by its time", find_time, TIMES, "times can be in any order, as in Kafka's segments"
            ),
            "copy": Row("copy one more to the bucket", copy_objects),
        },
        None,
    ),
}
ROWS = {f"growth_{name}_{key}": (thing, row) for name, thing in THINGS.items() for key, row in thing.rows.items()}
"""By the name of the measure."""
