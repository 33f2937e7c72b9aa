"""Members of a group on a real server: rebalances, expired sessions, and static members."""

import asyncio
import copy
import os
import signal
import socket
import subprocess
from collections import Counter
from collections.abc import AsyncIterator
from functools import partial
from typing import Any
from uuid import uuid4

import pytest

from redbroker import Connection, Consumer
from redbroker.base.background import cancel_and_wait
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.consumer import membership
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.consumer.consumer import RebalanceListener
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.assigned_group import HeartbeatResponse
from redbroker.engine.rules.assignors import NO_PARTITIONS, Partitions
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.reconciliation import LEAVE, LEAVE_STATIC
from tests.support.errors import raises_code
from tests.support.reading import FIRST, append, orders, reader, values
from tests.support.servers import Server
from tests.support.virtual_redis import VirtualRedis, block_loop
from tests.support.waiting import stalls, until
from tests.support.warm_python import WARM


@pytest.mark.virtual_time
async def test_a_rebalance_takes_no_heartbeat_interval_and_calls_listeners(connection: Connection) -> None:
    await orders(connection, partitions=4)
    calls: list[tuple[str, int]] = []

    class Listener(RebalanceListener):
        async def on_revoked(self, partitions: Any) -> None:
            calls.append(("revoked", len(partitions)))
            assert set(partitions) <= first.assignment()

        async def on_assigned(self, partitions: Any) -> None:
            calls.append(("assigned", len(partitions)))

    async with reader(connection, group_id="billing") as first:
        first.subscribe(["orders"], listener=Listener())
        await until(lambda: len(first.assignment()) == 4)
        async with asyncio.timeout(2), reader(connection, "orders", group_id="billing") as second:
            await until(lambda: len(second.assignment()) == 2 and len(first.assignment()) == 2)
            assert not first.assignment() & second.assignment()
            group = await connection.engine.groups.get("billing")
            assert group is not None
            assert {member.client_host for member in group.members.values()} == {socket.gethostname()}
            assert second.health().state in ("joined", "rebalancing")
        await until(lambda: len(first.assignment()) == 4)
        assert calls == [("assigned", 4), ("revoked", 2), ("assigned", 2)]


async def test_a_member_that_stops_while_it_joins_leaves_the_group(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the others would wait for its partitions until its session expires."""
    await orders(connection)
    groups = connection.engine.groups
    accepted = asyncio.Event()
    heartbeat = groups.consumer_heartbeat

    async def without_response(group: str, request: ConsumerHeartbeat) -> Any:
        response = await heartbeat(group, request)
        if request.member_epoch == 0:
            accepted.set()
            await asyncio.Event().wait()
        return response

    monkeypatch.setattr(groups, "consumer_heartbeat", without_response)
    async with asyncio.timeout(30), reader(connection, "orders", group_id="billing"):
        await accepted.wait()
    stored = await groups.get("billing")
    assert stored is None or not stored.members


async def test_a_pattern_matches_topics_created_later(connection: Connection) -> None:
    async with reader(connection, group_id="billing") as consumer:
        consumer.subscribe(pattern="ord.*")
        await asyncio.sleep(0.05)
        topic = await connection.engine.topics.create("orders", 1)
        await append(connection, topic, b"a")
        assert await values(consumer, 1) == [b"a"]


MEMBER = """
import asyncio, sys
from redbroker import Consumer
async def main():
    async with Consumer("orders", storage=sys.argv[1], group_id="billing", session_timeout_ms=1000) as consumer:
        while len(consumer.assignment()) < 2:
            await consumer.getmany(timeout_ms=10)
        print("ready", flush=True)
        await consumer.getmany(timeout_ms=60_000)
asyncio.run(main())
"""


@pytest.mark.slow
async def test_the_session_of_a_killed_process_expires_without_workers(valkey: Server) -> None:
    async with Connection(valkey.unix_url) as connection:  # its members have a session timeout of 45 s
        await orders(connection, partitions=4)
        async with Connection(valkey.unix_url) as killed:  # the only worker was killed
            await killed.engine.workers.register("127.0.0.1", 9)
        async with reader(connection, "orders", group_id="billing") as consumer:
            await until(lambda: len(consumer.assignment()) == 4)
            words = [*WARM, "-c", MEMBER, valkey.unix_url]
            process = subprocess.Popen(words, stdout=subprocess.PIPE)  # noqa: ASYNC220
            assert process.stdout is not None
            with process.stdout as out:
                try:
                    assert await asyncio.to_thread(out.readline) == b"ready\n"
                    await until(lambda: len(consumer.assignment()) == 2)
                finally:
                    os.kill(process.pid, signal.SIGKILL)
                    process.wait()
            await until(lambda: len(consumer.assignment()) == 4, 20)


@pytest.mark.virtual_time
async def test_a_blocked_event_loop_is_logged(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    settings = {"group_consumer_session_timeout_ms": 500, "group_consumer_heartbeat_interval_ms": 100}
    async with Connection(valkey.unix_url, **settings) as connection:
        topic = await orders(connection)
        async with reader(connection, "orders", group_id="billing") as consumer:
            await append(connection, topic, b"a")
            await until(lambda: consumer.health().state == "joined" and consumer.health().lag_records == 1)
            block_loop(0.7)
            assert await consumer.getmany(timeout_ms=0) == [], "another member may own the partition"
            assert await values(consumer, 1) == [b"a"]
            await until(lambda: "the event loop was blocked" in caplog.text)
    assert "Redis did not respond" not in caplog.text


@pytest.mark.parametrize("fault", ["killed", "stopped"])
async def test_after_an_outage_of_redis_the_log_does_not_blame_the_event_loop(
    caplog: pytest.LogCaptureFixture, fault: str
) -> None:
    caplog.set_level("INFO", membership.log.name)
    settings = {"group_consumer_session_timeout_ms": 500, "group_consumer_heartbeat_interval_ms": 100}
    with Server("--appendonly", "yes") as server:
        async with Connection(server.url, storage_timeout_ms=5_000, **settings) as connection:
            await orders(connection)
            async with reader(connection, "orders", group_id="billing") as consumer, stalls() as stalled_s:
                await until(lambda: consumer.health().state == "joined")
                if fault == "killed":
                    server.kill()
                else:
                    server.stop()
                await asyncio.sleep(1)
                if fault == "killed":
                    await asyncio.to_thread(server.start)
                else:
                    server.cont()
                await until(lambda: "no heartbeat for" in caplog.text)
                await until(lambda: consumer.health().state == "joined")
    if "event loop" in caplog.text:
        assert sum(stalled_s) > 0.09, "only if a busy machine has really blocked it"
    else:
        assert "Reason: Redis did not respond." in caplog.text


@pytest.mark.virtual_time
async def test_a_member_that_was_removed_during_an_outage_logs_its_cause(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with Connection(valkey.url, group_consumer_session_timeout_ms=500) as connection:
        await orders(connection)
        async with reader(connection, "orders", group_id="billing", heartbeat_interval_ms=50) as consumer:
            await until(lambda: consumer.assignment())
            handle = connection.engine.groups.consumer_heartbeat

            async def expired() -> bool:
                group = await connection.engine.groups.get("billing")
                return group is not None and not group.members

            async def after_expiry(*words: Any) -> Any:
                if "was removed" not in caplog.text:
                    await until(expired)
                return await handle(*words)

            monkeypatch.setattr(connection.engine.groups, "consumer_heartbeat", after_expiry)
            await until(lambda: "was removed and lost its partitions" in caplog.text)
            assert "Reason: Redis did not respond." in caplog.text
            await until(lambda: consumer.assignment())


@pytest.mark.virtual_time
async def test_a_response_that_waited_for_a_blocked_event_loop_does_not_extend_the_session(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Connection(valkey.url, group_consumer_session_timeout_ms=500) as connection:
        await orders(connection)
        async with reader(connection, "orders", group_id="billing", heartbeat_interval_ms=50) as consumer:
            await until(lambda: consumer.assignment())
            handle = connection.engine.groups.consumer_heartbeat
            overdue = list[bool]()

            async def late(*words: Any) -> Any:
                response = await handle(*words)
                if not overdue:
                    block_loop(0.6)
                    asyncio.get_running_loop().call_soon(lambda: overdue.append(consumer.membership.is_session_overdue))
                return response

            monkeypatch.setattr(connection.engine.groups, "consumer_heartbeat", late)
            await until(lambda: overdue)
            assert overdue[0]


async def test_a_consumer_can_be_closed_while_a_poll_waits_for_the_group() -> None:
    settings = {"group_consumer_session_timeout_ms": 500, "group_consumer_heartbeat_interval_ms": 100}
    with Server() as server:
        async with Connection(server.unix_url, **settings) as connection:
            await orders(connection, b"a")
            async with reader(connection, "orders", group_id="billing", close_timeout_ms=100) as consumer:
                await until(lambda: consumer.health().lag_records == 1)
                server.stop()
                await asyncio.sleep(0.7)
                waiting = asyncio.create_task(consumer.getmany(timeout_ms=60_000))
                await asyncio.sleep(0.1)
                assert not waiting.done()
            with pytest.raises(RuntimeError, match="This consumer was closed"):
                await asyncio.wait_for(waiting, 5)
            server.cont()


@pytest.mark.virtual_time
async def test_a_member_that_waits_for_a_killed_one_logs_it(
    connection: Connection, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "MENTION_AFTER_S", 0.2)
    monkeypatch.setattr(membership, "EXPLAIN_AFTER_S", 0.5)
    await orders(connection, partitions=2)
    killed = ConsumerHeartbeat(
        str(uuid4()),
        0,
        rebalance_timeout_ms=60_000,
        topics=("orders",),
        owned=NO_PARTITIONS,
    )
    await connection.engine.groups.consumer_heartbeat("billing", killed)
    async with reader(connection, "orders", group_id="billing"):
        await until(lambda: "waiting for partitions that other members own" in caplog.text)


# --- static members ---------------------------------------------------------------------------------------------


class RecordingListener(RebalanceListener):
    """Stores its calls."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, set[TopicPartition]]] = []

    async def on_revoked(self, partitions: Any) -> None:
        self.calls.append(("revoked", set(partitions)))

    async def on_assigned(self, partitions: Any) -> None:
        self.calls.append(("assigned", set(partitions)))

    async def on_lost(self, partitions: Any) -> None:
        self.calls.append(("lost", set(partitions)))


async def epoch(connection: Connection) -> int:
    group = await connection.engine.groups.get("billing")
    assert group is not None
    return group.epoch


def static(connection: Connection, name: str, *topics: str) -> Consumer:
    return reader(connection, *topics, group_id="billing", group_instance_id=name)


async def test_a_restart_of_a_static_member_causes_no_rebalance(connection: Connection) -> None:
    topic = await orders(connection, partitions=4)
    listener = RecordingListener()
    async with static(connection, "pod-1") as other:
        other.subscribe(["orders"], listener=listener)
        async with static(connection, "pod-0", "orders") as first:
            await until(lambda: len(first.assignment()) == len(other.assignment()) == 2)
            await until(lambda: "joined" == first.health().state == other.health().state)
            kept = first.assignment()
            others = other.assignment()
            assert not kept & others
            [of_first, _] = sorted(kept)
            await append(connection, topic, b"a", partition=of_first.partition)
            assert await values(first, 1) == [b"a"]
        epoch_before = await epoch(connection)
        calls = list(listener.calls)
        await append(connection, topic, b"b", partition=of_first.partition)
        assert await other.getmany(timeout_ms=100) == []
        async with static(connection, "pod-0", "orders") as back:
            assert await values(back, 1) == [b"b"]
            assert back.assignment() == kept
        assert await epoch(connection) == epoch_before
        assert other.assignment() == others
        assert listener.calls == calls


@pytest.mark.virtual_time
async def test_a_second_member_with_the_same_instance_id_is_rejected(connection: Connection, valkey: Server) -> None:
    topic = await orders(connection)
    async with static(connection, "pod-0", "orders") as first:
        await until(lambda: first.assignment())
        before = await epoch(connection)
        short_session = {"group_consumer_session_timeout_ms": 500, "group_consumer_heartbeat_interval_ms": 100}
        async with Connection(valkey.unix_url, **short_session) as other, static(other, "pod-0", "orders") as second:
            with raises_code(ErrorCode.UNRELEASED_INSTANCE_ID, match="'pod-0' is still used by member") as raised:
                await second.getmany(timeout_ms=20_000)
            assert second.health().last_error is raised.value
            assert not second.assignment()
        await append(connection, topic, b"a")
        assert await values(first, 1) == [b"a"]
        assert await epoch(connection) == before


@pytest.mark.virtual_time
async def test_a_killed_static_member_joins_again_after_its_session_expired(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    async with Connection(valkey.unix_url, group_tend_ms=50) as connection:
        topic = await orders(connection, b"a")
        dead = ConsumerHeartbeat(
            "dead",
            0,
            "pod-0",
            rebalance_timeout_ms=1_000,
            topics=("orders",),
            owned=NO_PARTITIONS,
        )
        async with Connection(valkey.unix_url, group_consumer_session_timeout_ms=500) as other:
            await other.engine.topics.find(topic.name)
            await other.engine.groups.consumer_heartbeat("billing", dead)  # its only heartbeat
        async with static(connection, "pod-0", "orders") as back:
            await until(lambda: back.health().last_error is not None)
            await until(lambda: back.assignment(), 60)  # after a pause, the process restarts all session timeouts
            assert await values(back, 1) == [b"a"]
            assert back.health().last_error is None
    assert caplog.text.count("another member has the group_instance_id 'pod-0'") == 1


async def test_a_static_member_is_fenced_if_another_one_takes_its_instance_id(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Connection(valkey.unix_url, group_consumer_heartbeat_interval_ms=100) as connection:
        await orders(connection)
        listener = RecordingListener()
        groups = connection.engine.groups
        turn = asyncio.Lock()
        heartbeat = groups.consumer_heartbeat

        async def in_turn(group: str, request: ConsumerHeartbeat):
            async with turn:
                return await heartbeat(group, request)

        monkeypatch.setattr(groups, "consumer_heartbeat", in_turn)
        async with static(connection, "pod-0") as fenced:
            fenced.subscribe(["orders"], listener=listener)
            await until(lambda: fenced.health().state == "joined")
            assert fenced.membership is not None
            async with turn:  # between the two requests, a heartbeat would find the instance ID free to join again
                await groups.handle("billing", ConsumerHeartbeat(fenced.membership.member_id, LEAVE_STATIC, "pod-0"))
                await groups.handle(
                    "billing",
                    ConsumerHeartbeat(
                        "another",
                        0,
                        "pod-0",
                        rebalance_timeout_ms=1_000,
                        topics=("orders",),
                        owned=NO_PARTITIONS,
                    ),
                )
            with raises_code(ErrorCode.FENCED_INSTANCE_ID, match="another"):
                await fenced.getmany(timeout_ms=20_000)
            assert not fenced.assignment()
            assert listener.calls == [("assigned", {FIRST}), ("lost", {FIRST})]


# --- the protocol, one heartbeat at a time -----------------------------------------------------------------------


class Coordinator:
    """Holds each heartbeat of one member until the test responds. `changes` has the calls of the member's listener."""

    def __init__(self, connection: Connection, topic: Topic) -> None:
        self.engine = connection.engine
        self.topic = topic
        self.requests: list[ConsumerHeartbeat] = []
        self.changes: list[tuple[str, list[int]]] = []
        self.listener_lock = asyncio.Lock()  # the listener does not return while the test holds it
        self.listener_error: Exception | None = None
        self.reruns: Counter[Any] = Counter()
        self.ids_to_remove: set[str] = set()
        self.task: asyncio.Task[None] | None = None
        self._responses: asyncio.Queue[HeartbeatResponse | ErrorCode] = asyncio.Queue()

    def start(self, *, is_remote: bool = False, **config: Any) -> membership.Membership:
        engine = copy.copy(self.engine)
        engine.is_remote = is_remote
        member = membership.Membership(
            engine,
            ConsumerConfig(group_id="billing", **{"heartbeat_interval_ms": 500, **config}),
            ("orders",),
            "retry.*",
            assign=partial(self._record, "assign"),
            revoke=partial(self._record, "revoke"),
            lose=partial(self._record, "lose"),
            reruns=self.reruns,
            ids_to_remove=self.ids_to_remove,
            default_assignor="range",
        )
        self.task = asyncio.create_task(member.run())
        return member

    async def _record(self, change: str, partitions: frozenset[TopicPartition]) -> None:
        async with self.listener_lock:
            self.changes.append((change, sorted(index for _, index in partitions)))
        if self.listener_error:
            raise self.listener_error

    async def receive(self, group: str, request: ConsumerHeartbeat) -> HeartbeatResponse:
        self.requests.append(request)
        response = await self._responses.get()
        if isinstance(response, ErrorCode):
            raise KafkaError(response)
        return response

    def partitions(self, *indexes: int) -> Partitions:
        return frozenset((self.topic.id.hex, index) for index in indexes)

    async def respond(self, result: int | ErrorCode, *assigned: int, **fields: Any) -> ConsumerHeartbeat:
        """Respond to the next heartbeat with an epoch or an error, let the member react, and return the heartbeat."""
        await until(lambda: self.requests, 5)
        request = self.requests.pop()
        if assigned:
            fields["assigned"] = self.partitions(*assigned)
        response = result if isinstance(result, ErrorCode) else HeartbeatResponse(request.member_id, result, **fields)
        self._responses.put_nowait(response)
        await asyncio.sleep(0.02)
        return request


@pytest.fixture
async def coordinator(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Coordinator]:
    """It replaces a part of the engine, so its connection is a direct one also with `--through`."""
    async with Connection(VirtualRedis(monkeypatch).url) as connection:
        coordinator = Coordinator(connection, await orders(connection, partitions=3))
        monkeypatch.setattr(connection.engine.groups, "consumer_heartbeat", coordinator.receive)
        await connection.engine.groups.wait_for_change("billing", 0, 0.01)  # the first wait subscribes, and ends early
        yield coordinator
        await cancel_and_wait(coordinator.task)


@pytest.mark.virtual_time
async def test_a_revocation_is_reported_after_the_listener_has_returned_and_until_the_group_knows_it(
    coordinator: Coordinator,
) -> None:
    member = coordinator.start()
    await coordinator.respond(1, 0, 1, 2)
    assert not member.rebalancing
    async with coordinator.listener_lock:
        await coordinator.respond(1, 0, 1)
        assert (await coordinator.respond(1)).owned is None
        assert member.rebalancing
    await until(lambda: coordinator.requests, 0.05)  # without waiting for the interval
    assert (await coordinator.respond(ErrorCode.COORDINATOR_NOT_AVAILABLE)).owned == coordinator.partitions(0, 1)
    assert (await coordinator.respond(2)).owned == coordinator.partitions(0, 1)
    assert (await coordinator.respond(2)).only_renews_session
    assert coordinator.changes == [("assign", [0, 1, 2]), ("revoke", [2])]


@pytest.mark.virtual_time
async def test_a_revocation_that_ends_during_the_report_of_another_is_reported_too(coordinator: Coordinator) -> None:
    coordinator.start()
    await coordinator.respond(1, 0, 1, 2)
    async with coordinator.listener_lock:
        await coordinator.respond(1, 0, 1)
        await coordinator.respond(1, 0)
    async with coordinator.listener_lock:  # between the two revocations
        await until(lambda: coordinator.requests)
    await asyncio.sleep(0.01)
    assert (await coordinator.respond(1)).owned == coordinator.partitions(0, 1)
    assert (await coordinator.respond(2)).owned == coordinator.partitions(0)


@pytest.mark.virtual_time
async def test_a_rebalance_continues_if_the_listener_fails(
    coordinator: Coordinator, caplog: pytest.LogCaptureFixture
) -> None:
    coordinator.listener_error = ValueError("of the listener")
    coordinator.start()
    await coordinator.respond(1, 0)
    await coordinator.respond(2, 1)
    assert coordinator.changes == [("assign", [0]), ("revoke", [0]), ("assign", [1])]
    assert "of the listener" in caplog.text


@pytest.mark.virtual_time
@pytest.mark.parametrize("error", [ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.FENCED_MEMBER_EPOCH])
async def test_a_removed_member_loses_its_partitions_and_joins_again_after_its_transaction(
    coordinator: Coordinator, error: ErrorCode
) -> None:
    member = coordinator.start()
    first_join = await coordinator.respond(1, 0, 1)
    async with member.transaction_lock:
        async with coordinator.listener_lock:
            await coordinator.respond(1, 0)  # this revocation must not finish, because it would commit
            member.reassign(FIRST)
            await coordinator.respond(error)
        await asyncio.sleep(1)
        assert not coordinator.requests
    assert await coordinator.respond(3) == first_join
    await coordinator.respond(3, 0, 1)
    assert coordinator.changes == [("assign", [0, 1]), ("lose", [0, 1]), ("assign", [0, 1])]
    assert coordinator.reruns == {"lost_partition": 2}


@pytest.mark.virtual_time
async def test_an_owned_partition_is_reassigned_after_the_transaction(coordinator: Coordinator) -> None:
    member = coordinator.start()
    await coordinator.respond(1, 0, 1)
    async with member.transaction_lock:
        member.reassign(FIRST)
        member.reassign(TopicPartition("orders", 2))
        await asyncio.sleep(0.1)
        assert coordinator.changes[1:] == [("lose", [0])]
    await asyncio.sleep(0.1)
    await cancel_and_wait(coordinator.task)
    member.reassign(FIRST)  # too late
    await asyncio.sleep(0.1)
    assert coordinator.changes[1:] == [("lose", [0]), ("assign", [0])]


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_remote", [False, True])
async def test_a_member_sends_its_settings_when_it_joins_and_repeats_them_to_a_broker_after_an_error(
    coordinator: Coordinator, is_remote: bool
) -> None:
    coordinator.start(is_remote=is_remote, client_rack="east", session_timeout_ms=9_000, rebalance_timeout_ms=7_000)
    join = await coordinator.respond(1, 0)
    assert (join.rack_id, join.rebalance_timeout_ms, join.owned) == ("east", 7_000, NO_PARTITIONS)
    assert join.session_timeout_ms == (0 if is_remote else 9_000)
    assert (await coordinator.respond(ErrorCode.REQUEST_TIMED_OUT)).only_renews_session
    assert not coordinator.requests, "the retry has a delay"
    assert (await coordinator.respond(1)).needs_full_response == is_remote
    assert (await coordinator.respond(1)).only_renews_session


@pytest.mark.virtual_time
async def test_an_assignment_with_a_topic_that_the_broker_does_not_know_yet_is_requested_again(
    coordinator: Coordinator,
) -> None:
    coordinator.start(is_remote=True)
    await coordinator.respond(1, assigned=frozenset({(uuid4().hex, 0)}))
    assert (await coordinator.respond(1, 0, 1)).needs_full_response
    await coordinator.engine.topics.delete("orders")
    await coordinator.respond(1, 0)  # a deleted topic is unknown, too
    assert coordinator.changes == [("assign", [0, 1]), ("revoke", [1])]


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("assignor", "error", "is_fatal"),
    [
        (None, ErrorCode.UNSUPPORTED_ASSIGNOR, False),
        ("uniform", ErrorCode.UNSUPPORTED_ASSIGNOR, True),
        (None, ErrorCode.GROUP_AUTHORIZATION_FAILED, True),
    ],
)
async def test_a_rejected_member_joins_again_only_without_an_assignor_that_the_user_did_not_choose(
    coordinator: Coordinator, assignor: str | None, error: ErrorCode, is_fatal: bool
) -> None:
    member = coordinator.start(group_remote_assignor=assignor)
    assert (await coordinator.respond(error)).assignor == (assignor or "range")
    assert bool(member.fatal) == is_fatal
    assert [request.assignor for request in coordinator.requests] == ([] if is_fatal else [None])
    assert coordinator.changes == []


@pytest.mark.virtual_time
@pytest.mark.parametrize("result", [LEAVE, ErrorCode.UNKNOWN_MEMBER_ID])
async def test_a_member_first_removes_its_predecessor_that_could_not_leave(
    coordinator: Coordinator, caplog: pytest.LogCaptureFixture, result: int
) -> None:
    earlier = coordinator.start()
    await coordinator.respond(1, 0)
    await cancel_and_wait(coordinator.task)
    await asyncio.gather(earlier.leave(), coordinator.respond(ErrorCode.REQUEST_TIMED_OUT))
    assert earlier.member_id in caplog.text
    assert (earlier.epoch, earlier.owned, earlier.target) == (0, NO_PARTITIONS, NO_PARTITIONS)
    await asyncio.wait_for(earlier.leave(), 1)  # sends nothing
    member = coordinator.start()
    for response in (ErrorCode.REQUEST_TIMED_OUT, result):
        assert await coordinator.respond(response) == ConsumerHeartbeat(earlier.member_id, LEAVE)
    for _ in range(2):
        assert (await coordinator.respond(1)).member_id == member.member_id


@pytest.mark.virtual_time
async def test_a_member_that_waits_for_partitions_asks_more_often_and_reports_the_wait(
    coordinator: Coordinator, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "MENTION_AFTER_S", 0.4)
    monkeypatch.setattr(membership, "EXPLAIN_AFTER_S", 0.9)
    caplog.set_level("INFO", membership.log.name)
    member = coordinator.start(heartbeat_interval_ms=1_000)
    for _ in range(2):
        levels = []
        for _ in range(6):  # 250 ms each
            caplog.clear()
            await coordinator.respond(1, reconciled=False)
            levels.append([record.levelname for record in caplog.records if "waiting" in record.message])
        assert levels == [[], [], ["INFO"], [], ["WARNING"], []]
        assert member.rebalancing
        assert member.list_due_steps()
        await coordinator.respond(1)
        await asyncio.sleep(0.9)
        assert not member.list_due_steps()


@pytest.mark.virtual_time
async def test_an_overdue_session_is_confirmed_only_by_a_new_heartbeat(coordinator: Coordinator) -> None:
    member = coordinator.start(session_timeout_ms=1_500)
    await coordinator.respond(1, 0)
    await asyncio.sleep(1)
    await asyncio.wait_for(member.confirm_session(), 0.01)
    [first_step] = member.list_due_steps()
    await asyncio.sleep(1.2)
    confirming = asyncio.create_task(member.confirm_session())
    await coordinator.respond(1)  # sent more than a session timeout ago
    assert not confirming.done()
    assert coordinator.requests, "the next heartbeat follows at once"
    assert member.list_due_steps()[0].marker != first_step.marker
    await coordinator.respond(1)
    assert confirming.done()


def test_partitions_are_formatted_as_ranges() -> None:
    partitions = [TopicPartition("invoices", 0), *(TopicPartition("orders", index) for index in (5, 0, 1, 2))]
    assert membership.format_partitions(partitions) == "invoices 0, orders 0-2 5"
