"""Members of a group on a real server: rebalances, expired sessions, and static members."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
from typing import Any
from uuid import uuid4

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.base.types import TopicPartition
from redbroker.client.connection import Connection
from redbroker.client.consumer import membership
from redbroker.client.consumer.consumer import Consumer, RebalanceListener
from redbroker.machines.assignors import NO_PARTITIONS
from redbroker.machines.consumer_group import ConsumerHeartbeat
from redbroker.machines.reconciliation import LEAVE_STATIC
from tests.support.errors import raises_code
from tests.support.reading import FIRST, append, orders, reader, values
from tests.support.servers import Server
from tests.support.virtual_redis import block_loop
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
from redbroker.client.consumer.consumer import Consumer
async def main():
    async with Consumer("orders", storage=sys.argv[1], group_id="billing", session_timeout_ms=1000) as consumer:
        while len(consumer.assignment()) < 2:
            await consumer.getmany(timeout_ms=10)
        print("ready", flush=True)
        await consumer.getmany(timeout_ms=60_000)
asyncio.run(main())
"""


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
