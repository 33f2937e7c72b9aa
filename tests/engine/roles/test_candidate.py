"""Without workers, one process maintains for all, and the work is done whatever happens to that process.

Most tests use the SDK's default intervals, on virtual time.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker import Connection, Consumer, Producer
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.redis.permissions import format_acl_rules
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.features.jobs.storage.redis_store import RedisStore
from redbroker.settings.config import Settings
from tests.support.waiting import until

pytestmark = pytest.mark.slow

EXPIRING = {"retention.ms": "1"}
LIMITED = {"retention.bytes": "1"}
COMPACTED = {"cleanup.policy": "compact", "max.compaction.lag.ms": "1"}
ROUND_S = 365
"""The longest time until a round of retention."""


class Process:
    """A connection of the SDK, to which the test can deny scripts."""

    def __init__(self, connection: Connection, stack: contextlib.AsyncExitStack) -> None:
        self.connection = connection
        self.engine = connection.engine
        self.stop = stack.aclose
        self.calls: list[str] = []
        self.cannot_run = lambda name: False
        self._run = self.engine.storage.run
        self.engine.storage.run = self._run_unless_denied

    def _run_unless_denied(self, script: Any, *arguments: Any, **options: Any) -> asyncio.Future[Any]:
        if self.cannot_run(script.name):
            failure = asyncio.get_running_loop().create_future()
            failure.set_exception(KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Redis does not respond."))
            return failure
        self.calls.append(script.name)
        return self._run(script, *arguments, **options)

    def cut_off(self) -> None:
        self.cannot_run = lambda name: True

    async def write(self, topic: str, configs: dict[str, str]) -> None:
        """Store five batches with the same key."""
        await self.engine.topics.ensure(topic, 1, configs)
        async with Producer(self.connection) as producer:
            for _ in range(5):
                await producer.send(topic, b"value", key=b"key")


class Fleet:
    def __init__(self, server: Any, stack: contextlib.AsyncExitStack) -> None:
        self.server = server
        self._stack = stack
        self._processes: list[Process] = []

    async def start(self, *, reads: bool = False, url: str = "", **settings: Any) -> Process:
        stack = await self._stack.enter_async_context(contextlib.AsyncExitStack())
        connection = await stack.enter_async_context(Connection(url or self.server.url, **settings))
        if reads:
            await stack.enter_async_context(Consumer(storage=connection))
        self._processes.append(Process(connection, stack))
        return self._processes[-1]

    async def find_callers(self, script: str, seconds: float) -> list[Process]:
        """Return the processes that run a script within the next seconds."""
        for process in self._processes:
            process.calls.clear()
        await asyncio.sleep(seconds)
        return [process for process in self._processes if script in process.calls]

    def count_batches(self, topic: str) -> int:
        return self.server.command("XLEN", f"rb:{{{topic}:0}}:log")


@pytest.fixture
async def fleet(valkey: Any) -> AsyncIterator[Fleet]:
    async with contextlib.AsyncExitStack() as stack:
        yield Fleet(valkey, stack)


@pytest.mark.virtual_time
async def test_one_of_several_senders_trims_and_the_others_build_nothing(fleet: Fleet) -> None:
    senders = [await fleet.start() for _ in range(3)]
    await senders[-1].write("old", EXPIRING)
    await asyncio.sleep(200)
    assert fleet.count_batches("old") == 5, "a consumer that starts after a long stop has time to read them"
    [elected] = await fleet.find_callers("retain", ROUND_S - 200)
    assert fleet.count_batches("old") == 0
    assert [sender for sender in senders if "maintaining" in vars(sender.engine)] == [elected]
    assert not any("reading" in vars(sender.engine) for sender in senders)


@pytest.mark.virtual_time
async def test_a_reader_goes_before_a_sender_and_hands_back_when_it_stops(fleet: Fleet) -> None:
    sender = await fleet.start()
    await sender.write("limited", LIMITED)
    assert await fleet.find_callers("retain", 20) == [sender]
    reader = await fleet.start(reads=True)
    await asyncio.sleep(20)
    assert await fleet.find_callers("retain", 30) == [reader]
    await reader.stop()
    assert await fleet.find_callers("retain", 16) == [sender]


@pytest.mark.virtual_time
async def test_a_resignation_counts_although_it_arrives_before_an_older_reply(fleet: Fleet) -> None:
    first = await fleet.start()
    await asyncio.sleep(6)
    second = await fleet.start()
    run = second.engine.storage.run

    async def deliver_after_resignation(request: asyncio.Future[Any]) -> Any:
        reply = await request
        await first.stop()
        await asyncio.sleep(0.1)
        return reply

    def run_with_late_outcome(script: Any, *arguments: Any, **options: Any) -> Any:
        request = run(script, *arguments, **options)
        return deliver_after_resignation(request) if script.name == "elect" else request

    second.engine.storage.run = run_with_late_outcome
    await asyncio.sleep(12)
    assert second.calls.count("elect") == 2
    assert "maintaining" in vars(second.engine)


@pytest.mark.virtual_time
async def test_after_a_resignation_also_the_loser_asks_only_once(fleet: Fleet) -> None:
    first = await fleet.start()
    await asyncio.sleep(6)
    others = [await fleet.start() for _ in range(2)]
    await asyncio.sleep(6)
    await first.stop()
    assert await fleet.find_callers("elect", 4) == others
    assert not await fleet.find_callers("elect", 10)


@pytest.mark.virtual_time
@pytest.mark.parametrize(("reads", "takeover_s"), [(True, 11), (False, 33)])
async def test_another_process_takes_over_and_keeps_the_duty(fleet: Fleet, reads: bool, takeover_s: int) -> None:
    first = await fleet.start(reads=reads)
    await first.write("limited", LIMITED)
    await asyncio.sleep(6)
    second = await fleet.start(reads=reads)
    assert await fleet.find_callers("retain", 60) == [first]
    first.cut_off()
    assert await fleet.find_callers("retain", takeover_s + 12) == [second]
    first.cannot_run = lambda name: False
    await asyncio.sleep(16)
    assert await fleet.find_callers("retain", 80) == [second]


@pytest.mark.virtual_time
async def test_the_elected_one_goes_on_while_only_the_master_of_the_lease_is_away(fleet: Fleet) -> None:
    elected = await fleet.start()
    await elected.write("limited", LIMITED)
    await asyncio.sleep(6)
    elected.cannot_run = lambda name: name != "retain"
    await asyncio.sleep(60)
    assert await fleet.find_callers("retain", 15) == [elected]


@pytest.mark.virtual_time
async def test_the_elected_one_makes_way_if_only_it_cannot_reach_a_master(fleet: Fleet) -> None:
    first = await fleet.start()
    await first.write("limited", LIMITED)
    await asyncio.sleep(6)
    second = await fleet.start()
    first.cannot_run = lambda name: name == "retain"
    assert not await fleet.find_callers("retain", 280), "it may be away for all, so the duty does not go round"
    assert await fleet.find_callers("retain", 80) == [second]


@pytest.mark.virtual_time
async def test_all_maintain_if_the_lease_is_out_of_reach_for_longer_than_a_failover(fleet: Fleet) -> None:
    dead = await fleet.start()
    await dead.write("limited", LIMITED)
    await asyncio.sleep(6)
    others = [await fleet.start() for _ in range(2)]
    dead.cut_off()
    for process in others:
        process.cannot_run = lambda name: name != "retain"
    assert not await fleet.find_callers("retain", 280)
    assert await fleet.find_callers("retain", 60) == others
    for process in others:
        process.cannot_run = lambda name: False
    await asyncio.sleep(16)
    assert len(await fleet.find_callers("retain", 30)) == 1


@pytest.mark.virtual_time
async def test_readers_that_live_for_less_than_an_interval_do_not_stop_the_retention(fleet: Fleet) -> None:
    sender = await fleet.start()
    await sender.write("old", EXPIRING)
    reader = await fleet.start(reads=True)
    for _ in range(4):
        await asyncio.sleep(90)
        successor = await fleet.start(reads=True)
        await asyncio.sleep(5)
        await reader.stop()
        reader = successor
    assert fleet.count_batches("old") == 0
    assert "retain" not in sender.calls


@pytest.mark.virtual_time
async def test_a_process_with_a_shorter_interval_does_not_wait_for_the_elected_one(fleet: Fleet) -> None:
    await fleet.start(reads=True)
    await asyncio.sleep(6)
    eager = await fleet.start(retention_check_ms=1_000)
    await eager.write("old", EXPIRING)
    await asyncio.sleep(7)
    assert fleet.count_batches("old") == 0


@pytest.mark.virtual_time
async def test_a_sender_maintains_only_after_the_last_worker_has_died(fleet: Fleet) -> None:
    async with open_engine(Settings(storage_url=fleet.server.url)) as worker:
        await worker.workers.register("127.0.0.1", 1)
        sender = await fleet.start()
        await sender.write("limited", LIMITED)
        await sender.write("prices", COMPACTED)
        await asyncio.sleep(40)
        assert worker.janitor.stats.trim_steps
        assert fleet.count_batches("prices") < 5
        assert "maintaining" not in vars(sender.engine)
    assert await fleet.find_callers("retain", 45) == [sender]


@pytest.mark.virtual_time
async def test_among_senders_one_writer_of_a_topic_compacts_it_until_a_reader_comes(fleet: Fleet) -> None:
    elected = await fleet.start()
    await elected.write("orders", {})
    await asyncio.sleep(6)
    writers = [await fleet.start() for _ in range(2)]
    for writer in writers:
        await writer.write("prices", COMPACTED)
    [compacting] = await fleet.find_callers("dirty_bytes", 60)
    assert compacting in writers
    assert fleet.count_batches("prices") <= 2
    writers.remove(compacting)
    await compacting.stop()
    assert await fleet.find_callers("dirty_bytes", 60) == writers
    reader = await fleet.start(reads=True)
    await asyncio.sleep(40)
    assert await fleet.find_callers("dirty_bytes", 40) == [reader]


@pytest.mark.virtual_time
async def test_the_last_worker_of_a_queue_is_removed_although_only_a_sender_is_left(fleet: Fleet) -> None:
    await fleet.start()
    member = await fleet.start(reads=True)
    await member.engine.topics.ensure("mails", 1)
    store = RedisStore(member.engine, "mails")
    await store.heartbeat(ShareHeartbeat("worker", 0, topics=("mails",)))
    await member.stop()
    await asyncio.sleep(40)
    assert fleet.server.command("HLEN", "rb:{g:mails}:sessions") == 1
    await asyncio.sleep(120)
    assert fleet.server.command("HLEN", "rb:{g:mails}:sessions") == 0


@pytest.mark.virtual_time
async def test_the_last_member_of_another_service_is_removed_and_its_offsets_stay(fleet: Fleet) -> None:
    await fleet.start(reads=True, offsets_retention_minutes=1, offsets_retention_check_ms=1_000)
    member = await fleet.start()
    await member.write("orders", {})
    await member.engine.offsets.commit("billing", [Commit("orders", 0, 3)])
    joining = ConsumerHeartbeat("pod", 0, rebalance_timeout_ms=60_000, topics=("orders",))
    await member.engine.groups.consumer_heartbeat("billing", joining)
    await member.stop()
    await asyncio.sleep(85)
    assert fleet.server.command("HLEN", "rb:{g:billing}:sessions") == 1, "Redis may have been away for one session"
    await asyncio.sleep(75)
    assert fleet.server.command("HLEN", "rb:{g:billing}:sessions") == 0
    await asyncio.sleep(90)
    assert fleet.server.command("HLEN", "rb:{g:billing}:offsets") == 1


@pytest.mark.virtual_time
async def test_a_sender_lists_a_group_as_empty_each_time_that_its_last_member_has_died(fleet: Fleet) -> None:
    sender = await fleet.start()
    await sender.write("orders", {})
    for member_id in ("pod", "next pod"):
        member = await fleet.start()
        joining = ConsumerHeartbeat(member_id, 0, rebalance_timeout_ms=60_000, topics=("orders",))
        await member.engine.groups.consumer_heartbeat("billing", joining)
        assert [group.state for group in await member.engine.groups.list()] == ["Stable"]
        await member.stop()
        await asyncio.sleep(200)
        assert [group.state for group in await sender.engine.groups.list()] == ["Empty"], member_id


@pytest.mark.virtual_time
async def test_a_lease_from_before_the_clock_was_set_back_stops_nothing(fleet: Fleet) -> None:
    later_ms = int(time.time() * 1000) + 3_600_000
    lease = {"holder": "dead", "rank": 7, "renewed": later_ms, "until": later_ms + 10_000, "trimmed": later_ms}
    for field, value in lease.items():
        fleet.server.command("HSET", "rb:{meta}:maintainer", field, value)
    sender = await fleet.start()
    await sender.write("limited", LIMITED)
    assert await fleet.find_callers("retain", 20) == [sender]


@pytest.mark.parametrize("meta_keys", ["~rb:{meta}:*", "~rb:{meta}:[^m]* ~rb:{meta}:mi*"])
async def test_redis_users_that_may_only_use_their_own_topics_each_trim_them(fleet: Fleet, meta_keys: str) -> None:
    teams = {}
    try:
        for team in ("shop", "billing"):
            rules = format_acl_rules("rb", worker=False).replace("~rb:*", f"{meta_keys} ~rb:{{{team}:*")
            fleet.server.command("ACL", "SETUSER", team, ">secret", *rules.split())
            url = fleet.server.url.replace("://", f"://{team}:secret@")
            teams[team] = await fleet.start(url=url, retention_check_ms=50)
        for _ in range(2):
            for team, process in teams.items():
                await process.write(team, EXPIRING)
            await until(lambda: not any(map(fleet.count_batches, teams)))
    finally:
        for team, process in teams.items():
            await process.stop()
            fleet.server.command("ACL", "DELUSER", team)


async def test_a_sender_that_finds_redis_full_does_not_wait_for_the_lease_of_a_dead_one(fleet: Fleet) -> None:
    settings = {"compaction_check_ms": 50, "janitor_lease_ms": 600_000}
    dead = await fleet.start(**settings)
    await dead.write("old", EXPIRING)
    await until(lambda: fleet.server.command("KEYS", "rb:{meta}:maintainer*"))
    dead.cut_off()
    fleet.server.command("CONFIG", "SET", "maxmemory", 1)
    try:
        await fleet.start(**settings)
        await until(lambda: fleet.count_batches("old") == 0)
    finally:
        fleet.server.command("CONFIG", "SET", "maxmemory", 0)
