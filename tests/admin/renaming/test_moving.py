"""A service whose group is renamed in the middle handles each record as it would without the rename."""

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from random import Random
from typing import Any

import pytest

from redbroker import Connection, Context, Producer, RedBroker, Retry
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.group_retries import delete_groups_with_retry_topics
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.renaming import retry_mover
from redbroker.admin.renaming.moving import rename_group
from redbroker.admin.renaming.plan import plan_rename
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.client.producer.producer import Producer as CoreProducer
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.interface import require_redis
from tests.support.repetitions import seeds
from tests.support.servers import Server

pytestmark = pytest.mark.virtual_time
BACKOFF_S = 8


class KilledError(Exception):
    """Stands for the end of the process that renames."""


class Program:
    """A drawn service. The value of a record is its number, and how many of its attempts fail."""

    def __init__(self, url: str, random: Random) -> None:
        self._url = url
        self._random = random
        self._topics = {
            name: random.randint(1, 3) for name in random.sample(["orders", "re.turns"], random.randint(1, 2))
        }
        self._attempts = random.randint(2, 4)
        self._options: dict[str, Any] = random.choice([{}, {"exactly_once": True}, {"parallel_by_key": 3}])
        self.expected_attempts: dict[int, list[int]] = {}
        self.calls: defaultdict[int, list[tuple[int, float, tuple[str, int, int]]]] = defaultdict(list)
        self.positions: dict[int, tuple[str, int, int]] = {}

    def build_app(self, group: str) -> RedBroker:
        app = RedBroker(self._url)
        retry = Retry(attempts=self._attempts, backoff="fixed", backoff_s=BACKOFF_S, keep_order=False)

        async def handle(value: list[int], ctx: Context) -> None:
            number, failure_count = value
            origin = (ctx.origin.topic, ctx.origin.partition, ctx.origin.offset)
            self.calls[number].append((ctx.attempt, time.time(), origin))
            if ctx.attempt <= failure_count:
                raise ValueError("not yet")

        for name, partitions in self._topics.items():
            topic = app.topic(name, value=list[int], partitions=partitions)
            topic.subscribe(group=group, retry=retry, dlq="dead", **self._options)(handle)
        return app

    async def send_records(self, app: RedBroker, *, failures_min: int = 0) -> None:
        for _ in range(self._random.randint(3, 8)):
            number = len(self.positions)
            failure_count = self._random.randint(failures_min, self._attempts)
            topic = self._random.choice(list(self._topics))
            sent = await app.send(topic, [number, failure_count], key=b"%d" % self._random.randrange(5))
            self.positions[number] = (topic, sent.partition, sent.offset)
            self.expected_attempts[number] = list(range(1, min(failure_count + 1, self._attempts) + 1))


class Process:
    """Dies now and then, before or after a call. From then on, no further call begins."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self.is_dead = False

    def wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        async def call(*arguments: Any, **keywords: Any) -> Any:
            self._maybe_die()
            result = await function(*arguments, **keywords)
            self._maybe_die()
            return result

        return call

    def _maybe_die(self) -> None:
        self.is_dead = self.is_dead or self._random.random() < 0.08
        if self.is_dead:
            raise KilledError


async def rename(connection: Connection, old: str, new: str, **options: Any) -> int:
    cluster = OverRedis(require_redis(connection.engine), ADMIN_EXTENSIONS)
    plan = await plan_rename(cluster, old, new)
    return await rename_group(cluster, plan, partial(RedisSender, connection, ADMIN_EXTENSIONS), **options)


async def rename_despite_kills(url: str, old: str, new: str, random: Random) -> None:
    process = Process(random)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(retry_mover, "CHUNK_SIZE", random.choice([1, 2, 1_000]))
        patch.setattr(OverRedis, "move_offsets", process.wrap(OverRedis.move_offsets))
        patch.setattr(CoreProducer, "send", process.wrap(CoreProducer.send))
        async with Connection(url) as connection:
            for _ in range(200):
                process.is_dead = False
                with contextlib.suppress(KilledError):
                    await rename(connection, old, new)
                    return
    raise AssertionError("the rename makes no progress")


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(quick=8, total=100))
async def test_each_record_is_handled_as_without_a_rename(valkey: Server, seed: int) -> None:
    random = Random(seed)
    program = Program(valkey.url, random)
    names = random.sample(["mailer", "shop.mails", "post/office", "notify"], random.randint(2, 3))
    for old, new in pairwise(names):
        async with program.build_app(old) as app:
            await program.send_records(app)
            await asyncio.sleep(random.uniform(0, 2 * BACKOFF_S))
            await program.send_records(app, failures_min=1)  # these wait for a retry during the rename
            await asyncio.sleep(2)
        async with app.sending():
            await program.send_records(app)
        for _ in range(random.randint(1, 2)):
            await rename_despite_kills(valkey.url, old, new, random)
        if random.random() < 0.5:
            async with Connection(valkey.url) as connection:
                await delete_groups_with_retry_topics(
                    OverRedis(require_redis(connection.engine), ADMIN_EXTENSIONS), [old]
                )
    async with program.build_app(names[-1]):
        await asyncio.sleep(5 * BACKOFF_S)

    attempts = {number: [attempt for attempt, _, _ in calls] for number, calls in program.calls.items()}
    assert attempts == program.expected_attempts
    for number, calls in program.calls.items():
        assert {origin for _, _, origin in calls} == {program.positions[number]}
        for (_, earlier_s, _), (_, later_s, _) in pairwise(calls):
            assert BACKOFF_S - 0.01 <= later_s - earlier_s < BACKOFF_S + 4


async def store_retries(connection: Connection, groups: list[str]) -> None:
    """Store a retry for each of these groups in the retry topic of `eu.old`, with the plain name `topic.group`."""
    for name in ("orders", "orders.eu.old.retry-1"):
        await connection.engine.topics.ensure(name, 1)
    await connection.engine.offsets.commit("eu.old", [Commit("orders", 0, 0)])
    async with Producer(connection) as producer:
        for group in groups:
            await producer.send("orders.eu.old.retry-1", b"x", headers={"redbroker-group": group})


async def test_retries_of_another_group_in_the_same_topic_are_not_moved(valkey: Server) -> None:
    async with Connection(valkey.url) as connection:
        await store_retries(connection, ["eu.old", "old", "eu.old"])
        assert await rename(connection, "eu.old", "new") == 2
        assert await rename(connection, "eu.old", "new") == 0


async def test_two_renames_at_once_move_each_retry_once(valkey: Server) -> None:
    async with Connection(valkey.url) as connection:
        await store_retries(connection, ["eu.old"] * 3)
        renames = [rename(connection, "eu.old", "new") for _ in range(2)]
        outcomes = await asyncio.gather(*renames, return_exceptions=True)
        assert {type(outcome) for outcome in outcomes} == {int, retry_mover.MoveLaterError}
        target = connection.engine.topics.all()["orders.new.retry-1"]
        [bounds] = await connection.engine.log.bounds([(target, 0)])
        assert bounds.high_watermark == 3


async def test_a_rename_without_time_moves_one_chunk(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry_mover, "CHUNK_SIZE", 2)
    async with Connection(valkey.url) as connection:
        await store_retries(connection, ["eu.old"] * 3)
        assert await rename(connection, "eu.old", "new", seconds_max=-1) == 2
        assert await rename(connection, "eu.old", "new", seconds_max=-1) == 1
