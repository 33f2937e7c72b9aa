"""Committed offsets on real Redis servers, and which members may commit them."""

import asyncio
import itertools
import json
from collections.abc import AsyncIterator, Awaitable
from contextlib import AbstractAsyncContextManager
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.maintenance import Maintenance
from redbroker.engine.groups.offsets import NO_COMMIT, UNSTABLE, Commit, Committed
from redbroker.engine.groups.pending_offsets import PendingOffsets
from redbroker.engine.keys import GroupKeys
from redbroker.engine.rules.classic_group import Leave, LeaveGroup
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.engine.rules.streams_groups.heartbeat import StreamsHeartbeat
from redbroker.engine.rules.streams_groups.topology import Topology
from redbroker.settings.config import Settings
from tests.support.engines import engine_on
from tests.support.errors import error_of, raises_code
from tests.support.members import Member
from tests.support.servers import Server, started, wait_until
from tests.support.signs import until_called
from tests.support.waiting import until

FAST = {"group_initial_rebalance_delay_ms": 20, "group_min_session_timeout_ms": 100, "group_tend_ms": 50}
ORDERS = TopicPartition("orders", 0)
STALE = ErrorCode.STALE_MEMBER_EPOCH


def opened(server: Any, **settings: Any) -> AbstractAsyncContextManager[Engine]:
    return engine_on(server, **(FAST | settings))


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    async with opened(valkey) as engine:
        yield engine


def of(member: Member) -> dict[str, Any]:
    return {"member_id": member.member_id, "epoch": member.generation, "instance_id": member.instance_id}


# --- storing ------------------------------------------------------------------------------------------------


async def test_a_commit_is_fetched_with_epoch_metadata_and_time(engine: Engine, valkey: Server) -> None:
    assert await engine.offsets.commit("g", [Commit("orders", 0, 42, 7, "mañana \"'\\ ☃")]) == [None]
    found = await engine.offsets.fetch("g", [ORDERS])
    assert found[ORDERS][:3] == (42, 7, "mañana \"'\\ ☃")
    assert abs(found[ORDERS].commit_ms - int(valkey.command("TIME")[0]) * 1000) < 5_000
    assert json.loads(valkey.command("HGET", "rb:{g:g}:offsets", "orders:0"))[0] == 42


async def test_an_unknown_group_or_partition_has_no_offset_and_no_error(engine: Engine) -> None:
    assert await engine.offsets.fetch("missing", [ORDERS]) == {ORDERS: NO_COMMIT}
    assert await engine.offsets.fetch("missing") == {}
    await engine.offsets.commit("g", [Commit("orders", 0, 42)])
    found = await engine.offsets.fetch("g", [TopicPartition("orders", 1), ORDERS, TopicPartition("x:y", 3)])
    assert [each.offset for each in found.values()] == [-1, 42, -1]


async def test_a_fetch_needs_no_command_for_each_partition(engine: Engine, valkey: Server) -> None:
    indexes = (0, 999, 1_000, 8_999)
    await engine.offsets.commit("g", [Commit("orders", index, index) for index in indexes])
    earlier_count = int(valkey.info("total_commands_processed"))
    commits = await engine.offsets.fetch("g", [TopicPartition("orders", index) for index in range(9_000)])
    assert int(valkey.info("total_commands_processed")) - earlier_count < 900  # the engine sends others meanwhile
    offsets = {partition.partition: commit.offset for partition, commit in commits.items() if commit != NO_COMMIT}
    assert offsets == {index: index for index in indexes}


async def test_all_offsets_of_a_group_are_sorted(engine: Engine) -> None:
    commits = [Commit(topic, number, number) for topic in ("b.x", "a") for number in (10, 2)]
    await engine.offsets.commit("g", commits)
    found = await engine.offsets.fetch("g")
    assert list(found) == [("a", 2), ("a", 10), ("b.x", 2), ("b.x", 10)]


async def test_a_request_can_have_a_thousand_partitions(engine: Engine) -> None:
    partitions = [TopicPartition("wide", number) for number in range(1_000)]
    await engine.offsets.commit("g", [Commit(*each, 5) for each in partitions])
    found = await engine.offsets.fetch("g", partitions)
    assert {each.offset for each in found.values()} == {5}


@pytest.mark.parametrize(
    ("text", "fits"), [("é" * 4_096, True), ("数" * 4_097, False), ("🦀" * 2_048, True), ("🦀" * 2_049, False)]
)
async def test_the_length_of_metadata_is_that_of_java(engine: Engine, text: str, fits: bool) -> None:
    [error] = await engine.offsets.commit("g", [Commit("orders", 0, 1, metadata=text)])
    assert (error is None) == fits
    if fits:
        assert (await engine.offsets.fetch("g"))[ORDERS].metadata == text


async def test_a_new_topic_does_not_get_the_offsets_of_a_deleted_one(engine: Engine, valkey: Server) -> None:
    async with opened(valkey) as other:
        await engine.topics.create("orders", 1)
        await engine.offsets.commit("g", [Commit("orders", 0, 42)])
        for each in (engine, other):  # the other process may not know the topic yet
            assert (await each.offsets.fetch("g"))[ORDERS].offset == 42
        await engine.topics.delete("orders")
        await other.topics.reload()
        for _ in range(2):
            for each in (engine, other):
                assert await each.offsets.fetch("g") == {}
                assert await each.offsets.fetch("g", [ORDERS]) == {ORDERS: NO_COMMIT}
            await engine.topics.ensure("orders")


async def test_a_commit_waits_for_as_many_copies_as_acks_all_requires(valkey: Server) -> None:
    async with opened(valkey, replicas=1) as engine:
        engine.durability._timeout_ms = 200  # only for the replica
        call = engine.offsets.commit("g", [Commit("orders", 0, 42)])
        assert await error_of(call) is ErrorCode.COORDINATOR_NOT_AVAILABLE


async def test_the_broker_config_min_insync_replicas_applies_to_groups_and_metadata() -> None:
    commits = [Commit("orders", 0, 42)]
    with Server() as master:
        with started([Server("--replicaof", f"127.0.0.1 {master.port}")]):
            wait_until(lambda: "state=online" in master.info("slave0"), what="the replica follows")
            async with opened(master) as engine:
                await engine.topics.create("orders", 1)
        async with opened(master) as engine, opened(master) as other:
            # only for the replica
            engine.durability._timeout_ms = 500
            other.durability._timeout_ms = 500
            assert await error_of(engine.offsets.commit("g", commits)) is ErrorCode.COORDINATOR_NOT_AVAILABLE
            await engine.topics.configs.change_broker({"min.insync.replicas": "1"})
            await until(lambda: str(other.durability) == "1 copy (broker config min.insync.replicas)")
            async with opened(master) as late:
                for each in (engine, other, late):
                    assert await each.offsets.commit("g", commits) == [None]
            await Member(other.groups, "members", "a").enter()
            await other.topics.create("users", 1)
            await engine.topics.configs.change_broker({}, ["min.insync.replicas"])
            await until(lambda: engine.durability.copies_default == other.durability.copies_default == 2)
            assert await error_of(other.offsets.commit("g", commits)) is ErrorCode.COORDINATOR_NOT_AVAILABLE


async def test_commits_reach_the_replicas_of_a_cluster(cluster: Any) -> None:
    async with opened(cluster) as engine:
        assert engine.durability.copies_default == 2
        names = [f"g{n}" for n in range(9)]
        await asyncio.gather(*(engine.offsets.commit(name, [Commit("orders", 0, 1)]) for name in names))
        found = await asyncio.gather(*(engine.offsets.fetch(name, [ORDERS]) for name in names))
        assert [each[ORDERS].offset for each in found] == [1] * 9


@pytest.mark.virtual_time
async def test_a_commit_renews_the_session(engine: Engine) -> None:
    member = Member(engine.groups, "g", "a", session_timeout_ms=300)
    await member.enter()
    for _ in range(6):
        await asyncio.sleep(0.1)
        await engine.offsets.commit("g", [Commit("orders", 0, 1)], **of(member))
    assert await member.heartbeat()


# --- deletion --------------------------------------------------------------------------------------------------


async def test_offsets_can_be_deleted_if_no_member_reads_the_topic(engine: Engine) -> None:
    await engine.offsets.commit("g", [Commit("orders", 0, 1), Commit("old", 0, 2)])
    member = Member(engine.groups, "g", "a", topics=["orders"])
    await member.enter()
    wanted = [ORDERS, TopicPartition("old", 0), TopicPartition("none", 0)]
    codes = [error and error.code for error in await engine.offsets.delete("g", wanted)]
    assert codes == [ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC, None, None]
    assert list(await engine.offsets.fetch("g")) == [ORDERS]
    await engine.groups.handle("g", LeaveGroup((Leave(member.member_id),)))
    assert await engine.offsets.delete("g", [ORDERS]) == [None]
    assert await engine.offsets.fetch("g") == {}


async def test_offsets_of_unknown_and_active_other_groups_cannot_be_deleted(engine: Engine) -> None:
    assert await error_of(engine.offsets.delete("g", [ORDERS])) is ErrorCode.GROUP_ID_NOT_FOUND
    member = Member(engine.groups, "g", "a")
    await member.join(protocol_type="connect")
    assert await error_of(engine.offsets.delete("g", [ORDERS])) is ErrorCode.NON_EMPTY_GROUP


async def test_an_unreadable_subscription_can_contain_any_topic(engine: Engine) -> None:
    await engine.offsets.commit("g", [Commit("orders", 0, 1)])
    member = Member(engine.groups, "g", "a")
    await member.join(protocols=(("range", b"?"),))
    [error] = await engine.offsets.delete("g", [ORDERS])
    assert error is not None
    assert error.code is ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC


async def test_deleting_a_group_deletes_its_offsets(engine: Engine) -> None:
    await engine.offsets.commit("g", [Commit("orders", 0, 1)])
    assert await engine.groups.delete(["g"]) == [None]
    assert await engine.offsets.fetch("g") == {}
    assert await engine.groups.list() == []
    assert await engine.offsets.commit("g", [Commit("orders", 0, 1)]) == [None]
    assert [each.name for each in await engine.groups.list()] == ["g"]


def age(server: Server, group: str, minutes: int) -> None:
    """Make the offsets and the state of a group older."""
    key = f"rb:{{g:{group}}}:offsets"
    flat = server.command("HGETALL", key)
    for field, entry in zip(flat[::2], flat[1::2], strict=True):
        value = json.loads(entry)
        value[3] -= minutes * 60_000
        server.command("HSET", key, field, json.dumps(value))
    if since := server.command("HGET", f"rb:{{g:{group}}}:head", "since"):
        server.command("HSET", f"rb:{{g:{group}}}:head", "since", int(since) - minutes * 60_000)


EXPIRING = {"offsets_retention_minutes": 10, "offsets_retention_check_ms": 50, "group_tend_ms": 20}


@pytest.mark.virtual_time
async def test_a_group_that_was_empty_for_too_long_is_deleted(valkey: Server) -> None:
    async with opened(valkey, **EXPIRING) as engine:
        await engine.workers.register("h", 1)
        member = Member(engine.groups, "left", "a")
        await member.enter()
        await engine.offsets.commit("left", [Commit("orders", 0, 1)], **of(member))
        await engine.groups.handle("left", LeaveGroup((Leave(member.member_id),)))
        await engine.offsets.commit("simple", [Commit("orders", 0, 1)])
        await engine.offsets.commit("young", [Commit("orders", 0, 1)])
        age(valkey, "left", 11)
        age(valkey, "simple", 11)
        age(valkey, "young", 9)

        async def gone() -> bool:
            return [each.name for each in await engine.groups.list()] == ["young"]

        await until(gone, 12)
        assert valkey.command("KEYS", "rb:{g:left}*") == []
        assert (await engine.offsets.fetch("young"))[ORDERS].offset == 1


@pytest.mark.virtual_time
async def test_offsets_of_topics_that_members_read_do_not_expire(valkey: Server) -> None:
    async with opened(valkey, **EXPIRING) as engine:
        await engine.workers.register("h", 1)
        await engine.offsets.commit("g", [Commit("orders", 0, 1), Commit("old", 0, 2)])
        await Member(engine.groups, "g", "a", topics=["orders"]).enter()
        age(valkey, "g", 11)

        async def old_is_gone() -> bool:
            return list(await engine.offsets.fetch("g")) == [ORDERS]

        await until(old_is_gone, 12)
        await until_called(Maintenance, "_delete_old_offsets")
        assert list(await engine.offsets.fetch("g")) == [ORDERS]


async def test_offsets_of_a_deleted_topic_are_deleted_in_an_active_group(valkey: Server) -> None:
    async with opened(valkey, **EXPIRING) as engine:
        await engine.workers.register("h", 1)
        for topic in ("orders", "gone"):
            await engine.topics.create(topic, 1)
        await engine.offsets.commit("g", [Commit("orders", 0, 1), Commit("gone", 0, 2)])
        await Member(engine.groups, "g", "a", topics=["orders", "gone"]).enter()
        await engine.topics.delete("gone")
        await engine.topics.create("gone", 1)
        await until(lambda: valkey.command("HKEYS", "rb:{g:g}:offsets") == [b"orders:0"], 12)


@pytest.mark.virtual_time
async def test_the_retention_begins_when_the_last_member_leaves(valkey: Server) -> None:
    async with opened(valkey, **EXPIRING | {"offsets_retention_check_ms": 20}) as engine:
        await engine.workers.register("h", 1)
        member = Member(engine.groups, "g", "a", session_timeout_ms=400)
        await member.enter()
        await engine.offsets.commit("g", [Commit("orders", 0, 1)], **of(member))
        age(valkey, "g", 11)  # no new records to commit

        async def expired() -> bool:
            group = await engine.groups.get("g")
            return group is None or not group.members

        await until(expired)
        await until_called(Maintenance, "_delete_old_offsets")
        assert (await engine.offsets.fetch("g"))[ORDERS].offset == 1


async def test_an_offset_is_a_plain_value() -> None:
    assert Committed(1) == (1, -1, "", -1)
    assert NO_COMMIT.offset == -1


# --- moving -------------------------------------------------------------------------------------------------


async def test_offsets_of_a_group_with_members_do_not_move(engine: Engine) -> None:
    await Member(engine.groups, "g", "a").enter()
    assert await error_of(engine.offsets.move("g", [Commit("orders", 0, 1)], [b""])) is ErrorCode.NON_EMPTY_GROUP


async def test_an_offset_can_have_more_elements(engine: Engine, valkey: Server) -> None:
    """A later version appends them. The next commit of this version removes them."""
    await engine.topics.create("orders")
    await engine.offsets.commit("g", [Commit("orders", 0, 42)])
    entry = json.loads(valkey.command("HGET", "rb:{g:g}:offsets", "orders:0"))
    valkey.command("HSET", "rb:{g:g}:offsets", "orders:0", json.dumps([*entry, {"added": "later"}]))
    assert (await engine.offsets.fetch("g", [ORDERS]))[ORDERS].offset == 42
    [(_, _, found)] = await engine.offsets.load_entries("g")
    assert found.offset == 42


@pytest.mark.parametrize("entry", ["later", '{"offset": 1}', '[null, 1, "", 5]'])
async def test_an_offset_in_an_unknown_form_stays(engine: Engine, valkey: Server, entry: str) -> None:
    await engine.offsets.commit("g", [Commit("orders", 0, 1)])
    valkey.command("HSET", "rb:{g:g}:offsets", "orders:0", entry)
    with pytest.raises(KafkaError, match="only a later version of RedBroker knows"):
        await engine.offsets.fetch("g")
    [lag] = await engine.lags.read(["g"])
    assert isinstance(lag, KafkaError)
    assert valkey.command("HGET", "rb:{g:g}:offsets", "orders:0").decode() == entry


@pytest.mark.parametrize(("owner", "client", "other"), [("a 0", "c", "a"), ("a 0 x", "c", "a"), ("a", "0 c", "a 1")])
async def test_a_stale_commit_is_not_confused_by_spaces_in_ids(
    engine: Engine, valkey: Server, owner: str, client: str, other: str
) -> None:
    """The owner of a partition is stored as `member id epoch client host`. This text also fits the other member."""
    await engine.topics.create("orders", 1)
    joining: dict[str, Any] = {"rebalance_timeout_ms": 10_000, "owned": frozenset(), "client_id": client}
    joined = await engine.groups.handle("g", ConsumerHeartbeat(owner, 0, topics=("orders",), **joining))
    later = await engine.groups.handle("g", ConsumerHeartbeat(other, 0, topics=("other",), **joining))
    old = joined.member_epoch
    commits = [Commit("orders", 0, 7)]
    assert later.member_epoch > old
    assert valkey.command("HGET", "rb:{g:g}:assignment", "orders:0").startswith(f"{owner} 1 {client}".encode())
    assert await error_of(engine.offsets.commit("g", commits, member_id=other, epoch=old)) is STALE

    await engine.groups.handle("g", ConsumerHeartbeat(other, -1))
    assert (await engine.groups.handle("g", ConsumerHeartbeat(owner, old))).member_epoch > old
    assert await engine.offsets.commit("g", commits, member_id=owner, epoch=old) == [None]
    assert await error_of(engine.offsets.commit("g", commits, member_id=owner, epoch=old - 1)) is STALE


# --- fences -------------------------------------------------------------------------------------------------

KEYS = GroupKeys("rb", "g")
PRODUCER = (7, "shop")
UNKNOWN_MEMBER = ErrorCode.UNKNOWN_MEMBER_ID


@pytest.fixture
def pending(engine: Engine) -> PendingOffsets:
    return PendingOffsets(engine.groups, engine.offsets, Settings())


async def find_error(call: Awaitable[object]) -> ErrorCode | None:
    try:
        await call
    except KafkaError as error:
        return error.code
    return None


async def load_offsets(engine: Engine) -> dict[str, int | None]:
    """Return the offset of the group `g` in each topic; None if it is pending."""
    stored = await engine.offsets.fetch("g", stable=True)
    return {partition.topic: None if commit is UNSTABLE else commit.offset for partition, commit in stored.items()}


async def subscribe(engine: Engine, member_id: str, *topics: str, epoch: int = 0, client_id: str = "c") -> int:
    """Let a member of the consumer group `g` subscribe and accept its assignment. Return its new epoch."""
    owned = None if epoch else frozenset[Any]()
    request = ConsumerHeartbeat(
        member_id, epoch, topics=topics, rebalance_timeout_ms=60_000, owned=owned, client_id=client_id
    )
    response = await engine.groups.handle("g", request)
    acceptance = ConsumerHeartbeat(member_id, response.member_epoch, owned=response.assigned, client_id=client_id)
    response = await engine.groups.handle("g", acceptance)
    return int(response.member_epoch)


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_an_older_epoch_commits_only_partitions_that_the_member_has_owned_since_then(
    engine: Engine, pending: PendingOffsets, in_transaction: bool
) -> None:
    topics = ("kept", "moved", "dropped", "regained", "unread")
    for topic in topics:
        await engine.topics.create(topic, 1)
    first_epoch = await subscribe(engine, "a", "kept", "moved", "dropped", "regained")
    epoch = await subscribe(engine, "a", "kept", epoch=first_epoch)
    await subscribe(engine, "b", "moved")
    regained_epoch = await subscribe(engine, "a", "kept", "regained", epoch=epoch)
    current_epoch = await subscribe(engine, "a", "kept", "regained", "missing", epoch=regained_epoch)
    assert first_epoch < regained_epoch < current_epoch
    lowest_epochs = dict.fromkeys(topics, current_epoch) | {"kept": first_epoch, "regained": regained_epoch}
    requests = [[topic] for topic in topics] + [["kept", "regained"], ["kept", "dropped"], ["moved", "kept"]]

    expected: dict[str, int] = {}
    for number, (epoch, request) in enumerate(itertools.product(range(current_epoch + 2), requests), start=1):
        commits = [Commit(topic, 0, number) for topic in request]
        if in_transaction:
            error = await find_error(pending.commit("g", commits, *PRODUCER, number, member_id="a", epoch=epoch))
            await pending.end("g", *PRODUCER, number, commits=True)
        else:
            error = await find_error(engine.offsets.commit("g", commits, member_id="a", epoch=epoch))
        is_allowed = all(lowest_epochs[topic] <= epoch <= current_epoch for topic in request)
        assert error is (None if is_allowed else STALE), (epoch, request)
        if is_allowed:
            expected |= dict.fromkeys(request, number)
        assert await load_offsets(engine) == expected


@pytest.mark.parametrize(("number_count", "error"), [(3, None), (1_000, STALE)])
async def test_a_client_id_with_very_many_numbers_requires_the_current_epoch(
    engine: Engine, number_count: int, error: ErrorCode | None
) -> None:
    await engine.topics.create("orders", 1)
    client_id = "9 " * number_count
    old_epoch = await subscribe(engine, "a", "orders", client_id=client_id)
    epoch = await subscribe(engine, "a", "orders", "missing", epoch=old_epoch, client_id=client_id)
    commits = [Commit(*ORDERS, 1)]
    assert await find_error(engine.offsets.commit("g", commits, member_id="a", epoch=old_epoch)) is error
    assert await engine.offsets.commit("g", commits, member_id="a", epoch=epoch) == [None]


async def test_a_classic_group_accepts_only_its_generation_or_a_transaction_without_a_member(
    engine: Engine, pending: PendingOffsets
) -> None:
    commits = [Commit(*ORDERS, 1)]
    member = Member(engine.groups, "g", "a", instance_id="static")
    await member.enter()
    joined = await member.join()
    assert await error_of(engine.offsets.commit("g", commits, **of(member))) is ErrorCode.REBALANCE_IN_PROGRESS
    assert await pending.commit("g", commits, *PRODUCER, 1, **of(member)) == [None]
    await member.sync(joined)
    cases: list[tuple[dict[str, Any], ErrorCode | None]] = [
        (of(member), None),
        (of(member) | {"epoch": member.generation - 1}, ErrorCode.ILLEGAL_GENERATION),
        (of(member) | {"epoch": member.generation + 1}, ErrorCode.ILLEGAL_GENERATION),
        ({"member_id": member.member_id}, ErrorCode.ILLEGAL_GENERATION),
        ({"instance_id": "static"}, ErrorCode.FENCED_INSTANCE_ID),
        ({"epoch": member.generation}, UNKNOWN_MEMBER),
    ]
    for sender, error in cases:
        for request in (commits, []):
            assert await find_error(engine.offsets.commit("g", request, version=8, **sender)) is error, sender
        assert await find_error(pending.commit("g", commits, *PRODUCER, 1, **sender)) is error, sender
    assert await error_of(engine.offsets.commit("g", commits)) is UNKNOWN_MEMBER
    assert await pending.commit("g", commits, *PRODUCER, 1) == [None]


async def test_a_consumer_group_checks_each_member_by_its_protocol(engine: Engine) -> None:
    commits = [Commit(*ORDERS, 1)]
    for version, code in ((8, ErrorCode.ILLEGAL_GENERATION), (9, ErrorCode.GROUP_ID_NOT_FOUND)):
        assert await error_of(engine.offsets.commit("g", commits, member_id="a", epoch=1, version=version)) is code
    epoch = await subscribe(engine, "a", "orders")
    classic = Member(engine.groups, "g", "b")
    await classic.enter()
    for member_id, sent_epoch, error in (
        ("a", epoch, None),
        ("a", epoch - 1, STALE),
        ("a", epoch + 1, STALE),
        ("unknown", epoch, UNKNOWN_MEMBER),
        ("", epoch, UNKNOWN_MEMBER),
        (classic.member_id, classic.generation, None),
        (classic.member_id, classic.generation - 1, ErrorCode.ILLEGAL_GENERATION),
    ):
        assert await find_error(engine.offsets.fetch("g", member_id=member_id, epoch=sent_epoch)) is error
        assert await find_error(engine.offsets.commit("g", commits, member_id=member_id, epoch=sent_epoch)) is error
    assert await engine.offsets.fetch("g", member_id="unknown")
    with raises_code(ErrorCode.UNSUPPORTED_VERSION):
        await engine.offsets.commit("g", commits, member_id="a", epoch=epoch, version=8)


@pytest.mark.virtual_time
async def test_a_commit_does_not_renew_the_session_in_a_consumer_group(engine: Engine) -> None:
    session_s = Settings().group_consumer_session_timeout_ms / 1000
    epoch = await subscribe(engine, "a", "orders")
    await asyncio.sleep(session_s - 2)
    await engine.offsets.commit("g", [Commit(*ORDERS, 1)], member_id="a", epoch=epoch)
    await asyncio.sleep(4)
    assert await engine.offsets.commit("g", [Commit(*ORDERS, 2)]) == [None], "the group is empty"


async def test_a_member_of_a_streams_group_fetches_offsets_only_with_its_epoch(engine: Engine) -> None:
    joined = await engine.groups.streams_heartbeat("g", StreamsHeartbeat("a", 0, topology=Topology(0, ())))
    assert await engine.offsets.fetch("g", member_id="a", epoch=joined.member_epoch) == {}
    assert await engine.offsets.fetch("g") == {}
    assert await error_of(engine.offsets.fetch("g", member_id="a")) is STALE


async def test_a_share_group_gets_no_committed_offsets(engine: Engine) -> None:
    await engine.groups.share_heartbeat("g", ShareHeartbeat("a", 0, topics=("orders",)))
    commits = [Commit(*ORDERS, 1)]
    assert await error_of(engine.offsets.commit("g", commits)) is ErrorCode.GROUP_ID_NOT_FOUND
    assert await error_of(engine.offsets.move("g", commits, [b""])) is ErrorCode.GROUP_ID_NOT_FOUND
    assert await error_of(engine.offsets.delete("g", [ORDERS])) is ErrorCode.GROUP_ID_NOT_FOUND


@pytest.mark.parametrize(("stored", "previous"), [(-1, -1), (-1, 0), (0, 0), (9, 10), (10, 10), (10, 9)])
async def test_a_commit_that_would_hide_a_lost_one_stores_nothing(engine: Engine, stored: int, previous: int) -> None:
    if stored >= 0:
        await engine.offsets.commit("g", [Commit(*ORDERS, stored)])
    before = await load_offsets(engine)
    commits = [Commit("users", 0, 20), Commit(*ORDERS, 20, previous_offset=previous)]
    error = await find_error(engine.offsets.commit("g", commits))
    is_lost = stored < previous
    assert error is (ErrorCode.FENCED_MEMBER_EPOCH if is_lost else None)
    assert await load_offsets(engine) == (before if is_lost else {"orders": 20, "users": 20})


async def test_only_the_current_transaction_of_a_producer_adds_offsets(
    engine: Engine, pending: PendingOffsets, valkey: Server
) -> None:
    async def add(topic: str, number: int, *, unchecked: bool = False) -> ErrorCode | None:
        commits = [Commit(topic, 0, number)]
        return await find_error(pending.commit("g", commits, *PRODUCER, number, unchecked=unchecked))

    assert await add("rejected", 1, unchecked=True) is ErrorCode.INVALID_TXN_STATE
    await pending.end("g", *PRODUCER, 1, commits=False)
    assert await add("rejected", 1) is ErrorCode.INVALID_TXN_STATE
    await engine.offsets.commit("g", [Commit("orders", 0, 1), Commit("other", 0, 1)])
    assert await add("orders", 2, unchecked=True) is None
    assert await add("users", 2) is None
    assert await add("rejected", 3) is ErrorCode.CONCURRENT_TRANSACTIONS
    assert valkey.command("TTL", KEYS.offset_transactions) == -1, "an open transaction must not expire"
    assert await load_offsets(engine) == {"orders": None, "other": 1, "users": None}
    assert (await engine.offsets.fetch("g"))[ORDERS].offset == 1
    await pending.end("g", *PRODUCER, 2, commits=True)
    assert await load_offsets(engine) == {"orders": 2, "other": 1, "users": 2}


async def test_a_transaction_replaces_the_pending_offset_of_a_forgotten_one(
    engine: Engine, pending: PendingOffsets, valkey: Server
) -> None:
    await pending.commit("g", [Commit(*ORDERS, 1)], *PRODUCER, 1)
    valkey.command("DEL", KEYS.offset_transactions)
    await pending.commit("g", [Commit(*ORDERS, 2)], *PRODUCER, 2)
    await pending.end("g", *PRODUCER, 2, commits=True)
    assert await load_offsets(engine) == {"orders": 2}


async def test_offsets_move_together_and_only_if_they_are_unchanged(engine: Engine) -> None:
    assert await engine.offsets.move("g", [Commit(*ORDERS, 1)], [b""]) is None
    [known] = await engine.offsets.load_entries("g")
    commits = [Commit("users", 0, 5), Commit(*ORDERS, 5)]
    assert await engine.offsets.move("g", commits, [b"", b""]) == ORDERS
    assert await load_offsets(engine) == {"orders": 1}
    await subscribe(engine, "a", "other")
    assert await engine.offsets.move("g", commits, [b"", known.entry], despite_members=True) is None
    assert await load_offsets(engine) == {"orders": 5, "users": 5}
    await engine.groups.handle("g", ConsumerHeartbeat("a", -1))
    assert await engine.offsets.move("g", commits, [b"", known.entry]) is None, "the call may be repeated"
    with raises_code(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION):
        await engine.offsets.move("g", [Commit("deleted", 0, 1)], [b""], mirrored=True)


@pytest.mark.parametrize("moves", [False, True])
async def test_each_group_with_offsets_is_listed_and_counts_for_the_limit(valkey: Server, moves: bool) -> None:
    commits = [Commit(*ORDERS, 1)]
    async with opened(valkey, groups_max=1, group_tend_ms=60_000) as engine, opened(valkey) as other:

        def store(group: str) -> Awaitable[object]:
            return engine.offsets.move(group, commits, [b""]) if moves else engine.offsets.commit(group, commits)

        await store("g")
        assert await other.groups.delete(["g"]) == [None]
        await store("g")
        assert [group.name for group in await other.groups.list()] == ["g"]
        assert await error_of(store("second")) is ErrorCode.POLICY_VIOLATION
        assert await engine.offsets.fetch("second") == {}


async def test_an_expired_offset_stays_if_it_is_committed_again(engine: Engine) -> None:
    await engine.offsets.commit("g", [Commit("orders", 0, 1), Commit("users", 0, 1)])
    _, version = await engine.groups.get_versioned("g")
    expired = [value for stored in await engine.offsets.load_entries("g") for value in (stored.field, stored.entry)]
    await engine.offsets.commit("g", [Commit("orders", 0, 2)])
    assert await engine.offsets.delete_unchanged("g", version, expired) == 1
    assert await load_offsets(engine) == {"orders": 2}


async def test_an_offset_stays_if_a_member_subscribes_during_its_deletion(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    await engine.offsets.commit("g", [Commit(*ORDERS, 1)])
    monkeypatch.setattr(engine.groups, "before_deleting_offsets", lambda *_: subscribe(engine, "a", "orders"))
    [error] = await engine.offsets.delete("g", [ORDERS])
    assert error is not None
    assert error.code is ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC
    assert await load_offsets(engine) == {"orders": 1}


async def test_a_commit_without_a_member_ignores_its_instance_id(engine: Engine) -> None:
    errors = await engine.offsets.commit("g", [Commit("orders", 0, 100)], instance_id="host-1")
    assert errors == [None]
    commits = await engine.offsets.fetch("g", [ORDERS])
    assert commits[ORDERS].offset == 100
