"""What two teams have stored: each a queue with jobs of all kinds, and the first also an ordinary topic."""

import asyncio
from typing import NamedTuple

from redbroker import Connection, Producer, RedBroker, Retry
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.interface import require_redis
from redbroker.engine.shares.shares import ShareLimits
from redbroker.features.jobs.storage.job_sets import SetMember
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.redis_store import RedisStore
from tests.support.queue_calls import ID, MEMBER_BATCH
from tests.support.virtual_redis import VirtualRedis
from tests.support.waiting import until
from tests.support.worker import a_batch
from tests.system.permissions.grants import OLD_RETRIES

QUEUES = {"a.jobs": ("a.jobs", "a.jobs.high", "a.jobs.low"), "b.jobs": ("b.jobs",)}
"""The topics of each queue."""
SECRET = "secret-of-"
"""Each value has this word, followed by the name of a topic and a space."""
DUE = "is-due"
"""The values of the jobs and schedules that are due, but not yet in the log, have this word."""
MEMBER = "ann"
RUNNING_OFFSET = 5
"""The job that `MEMBER` has locked."""
SET_IDS = {"open_set": "a" * 16, "unsent_set": "b" * 16, "running_set": "c" * 16}


class Scene(NamedTuple):
    """The keys with their dumps and their remaining ms, the ids of team a's jobs by kind, and the time of the loop."""

    dumps: dict[bytes, tuple[bytes, int]]
    ids: dict[str, str]
    now_s: float


async def build_scene(redis: VirtualRedis) -> Scene:
    """Let both teams use their queues over Redis, and return what is stored a minute later."""
    ids = dict(SET_IDS)
    for name in reversed(QUEUES):  # the ids of team a stay
        await _finish_jobs(redis, name, ids)
        await _send_jobs(redis, name, ids)
    await _leave_sets(redis)
    await _produce_records(redis)
    await _leave_retry(redis)
    await asyncio.sleep(60)
    dumps = {}
    for key in redis.command("KEYS", "*"):
        dumps[key] = (redis.command("DUMP", key), max(0, redis.command("PTTL", key)))
    return Scene(dumps, ids, asyncio.get_running_loop().time())


async def _finish_jobs(redis: VirtualRedis, name: str, ids: dict[str, str]) -> None:
    """Leave finished jobs, results, dead letters, and a job that waits for its next attempt."""
    app = RedBroker(redis.url, num_partitions=1)
    retry = Retry(attempts=2, backoff_s=3600, backoff_max_s=3600, on=(TimeoutError,), keep_order=False)
    queue = app.queue(name, value=str, priorities=len(QUEUES[name]) > 1, retry=retry)

    @queue.worker
    async def work(value: str) -> str:
        if "dead" in value:
            raise ValueError(value)
        if "retrying" in value:
            raise TimeoutError(value)
        return value

    async with app:
        await queue.send(f"{SECRET}{name} finished")
        ids["finished"] = (await queue.send(f"{SECRET}{name} finished", result=True)).id
        await queue.send("dead")
        await queue.send("dead", unique="dead")
        ids["retrying"] = (await queue.send(f"{SECRET}{name} retrying", result=True)).id
        await until(lambda: [app.health()["queues"][0][key] for key in ("handled", "dead", "retried")] == [2, 2, 1])


async def _send_jobs(redis: VirtualRedis, name: str, ids: dict[str, str]) -> None:
    """Leave running, parked, waiting and delayed jobs, and schedules. The queue without priorities is paused."""
    app = RedBroker(redis.url)
    queue = app.queue(name, value=str, priorities=len(QUEUES[name]) > 1)
    value = f"{SECRET}{name} "
    async with app.sending():
        ids["running"] = (await queue.send(value, result=True)).id
        await queue.send(value)
        await _lock_jobs(require_redis(app.connection.engine), name)
        await queue.send(value)
        ids["waiting"] = (await queue.send(value, result=True)).id
        ids["delayed"] = (await queue.send(value, delay="2h", result=True)).id
        await queue.send(value + DUE, unique="waiting")
        await queue.send(value, unique="delayed", delay="2h")
        await queue.send(value + DUE, delay="50s")
        await queue.send(value + DUE, unique="often", every="55s")
        await queue.send(value, unique="yearly", every="0 3 1 7 *")
        if len(QUEUES[name]) > 1:
            await queue.send(f"{SECRET}{name}.high ", priority="high")
            await queue.send(f"{SECRET}{name}.low ", priority="low", unique="low", delay="2h")
        else:
            await app.connection.engine.topics.configs.change_group(name, {"queue.paused": "true"})


async def _lock_jobs(engine: Engine, name: str) -> None:
    """Lock the next two jobs for `MEMBER`. The first gets a permit of the queue, and the second is parked."""
    share = engine.shares.of(engine.topics.all()[name], 0, name)
    limits = ShareLimits(lock_ms=3_600_000)
    assert (await share.acquire(MEMBER, limits, end=RUNNING_OFFSET + 2, max_records=2, begin=0)).ranges
    store = RedisStore(engine, name)
    await store.take_permits(MEMBER, sequence=1, lease_ms=3_600_000, held_limits=[("", 5, 1_000, 2, 0)], wanted=[0])
    assert await store.park(engine.topics.all()[name], 0, MEMBER, function="f", offsets=[RUNNING_OFFSET + 1])


async def _leave_sets(redis: VirtualRedis) -> None:
    """Leave job sets of team a, each with one member. An unsent member is no secret: senders may read it."""
    name = "a.jobs"
    secret_call = a_batch(f'{{"function":"f","arguments":{{"text":"{SECRET}{name} "}}}}'.encode())
    async with Connection(redis.url) as connection:
        engine = require_redis(connection.engine)
        topic = engine.topics.all()[name]
        for kind, id in SET_IDS.items():
            await engine.part(JobParts).job_sets.open(
                topic, id, a_batch(DUE.encode()), final="f", creator="", unique="", keep_ms=1
            )
            batch = MEMBER_BATCH if kind == "unsent_set" else secret_call
            await engine.part(JobParts).job_sets.add(
                topic, id, [SetMember(ID, name, name, due_ms=0, delay_ms=0, batch=batch)]
            )
            if kind != "open_set":
                await engine.part(JobParts).job_sets.close(topic, id, total=1)
        await engine.part(JobParts).job_sets.mark_sent(topic, SET_IDS["running_set"], [1])


async def _produce_records(redis: VirtualRedis) -> None:
    """Fill the ordinary topic, and write a dead letter of team b whose headers name the queue of team a."""
    headers = {"redbroker-attempt": "1", "redbroker-group": "b.jobs", "redbroker-origin": "a.jobs/0/0/1"}
    async with Producer(redis.url, num_partitions=1) as producer:
        for _ in range(3):
            await producer.send("a.orders", f"{SECRET}a.orders ".encode())
        await producer.send("b.jobs.dlq", b"stray", headers=headers)


async def _leave_retry(redis: VirtualRedis) -> None:
    """Let the consumer group `a.mailer` have read a record of the ordinary topic, which waits for its retry."""
    async with Connection(redis.url, num_partitions=1) as connection, Producer(connection) as producer:
        await producer.send(OLD_RETRIES, f"{SECRET}{OLD_RETRIES} ".encode())
        await connection.engine.offsets.commit("a.mailer", [Commit("a.orders", 0, 1)])
