"""Partitions, groups and the cluster never share a key, and each of them has all its keys in one slot."""

import inspect
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine import keys
from redbroker.engine.slots import key_slot
from redbroker.features.jobs.storage import keys as job_keys
from redbroker.features.streams.storage import keys as stream_keys
from redbroker.settings.config import Settings
from tests.support.members import Member
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server

pytestmark = pytest.mark.slow


CLASSES = {
    name: each
    for module in (keys, job_keys, stream_keys)
    for name, each in vars(module).items()
    if inspect.isclass(each) and name.endswith("Keys")
}
KINDS = sorted(CLASSES)
LETTERS = "abcdefghijklmnopqrstuvwxyz"

topics = st.one_of(st.sampled_from([*LETTERS, "meta"]), st.from_regex(r"[A-Za-z0-9._-]{1,8}", fullmatch=True))
partitions = st.builds(TopicPartition, topics, st.integers(0, 20))
numbers = st.integers(0, 20).map(str)
parts = st.sampled_from(["{", "}", ":", "0", "1", "g", "state", "log", "meta", "}:state", " ", "☃"])
texts = st.one_of(numbers, st.lists(parts, min_size=1, max_size=6).map("".join), st.text(min_size=1, max_size=8))


def owners(kind: str) -> st.SearchStrategy[tuple[str, Any]]:
    """A class of keys and a name. Classes that are added later can have any text as name."""
    if kind in ("MetaKeys", "SecurityKeys"):
        return st.just((kind, None))
    if kind == "TaskKeys":  # application id, topic, partition
        return st.tuples(st.just(kind), st.tuples(topics, topics, st.integers(0, 20)))
    if kind == "ShareKeys":
        return st.tuples(st.just(kind), st.tuples(partitions, texts))
    return st.tuples(st.just(kind), partitions if kind == "PartitionKeys" else texts)


def keys_of(kind: str, name: Any) -> set[bytes]:
    names = () if name is None else name if kind in ("TaskKeys", "ShareKeys") else (name,)
    made = CLASSES[kind]("rb", *names)
    return {getattr(made, slot) for slot in made.__slots__}


any_owner = st.sampled_from(KINDS).flatmap(owners)


@pytest.mark.parametrize("examples", quick_and_long(30, settings.default.max_examples))
def test_two_owners_never_share_a_key(examples: int) -> None:
    @settings(max_examples=examples)
    @given(any_owner, any_owner)
    @example(("PartitionKeys", TopicPartition("g", 0)), ("GroupKeys", "0"))
    @example(("PartitionKeys", TopicPartition("g", 12)), ("GroupKeys", "12"))
    @example(("PartitionKeys", TopicPartition("s", 1)), ("TaskKeys", ("s", "s", 1)))
    def check_example(one: tuple[str, Any], other: tuple[str, Any]) -> None:
        assert one == other or not keys_of(*one) & keys_of(*other)

    check_example()


@pytest.mark.parametrize("examples", quick_and_long(30, settings.default.max_examples))
def test_all_keys_of_one_owner_are_in_one_slot(examples: int) -> None:
    @settings(max_examples=examples)
    @given(any_owner)
    def check_example(owner: tuple[str, Any]) -> None:
        found = keys_of(*owner)
        assert len(found) == len(CLASSES[owner[0]].__slots__)
        assert len({key_slot(key) for key in found}) == 1

    check_example()


async def test_a_group_named_by_a_number_keeps_its_members_when_its_key_changes(valkey: Server) -> None:
    """It can be stored as `{g:7}:state`, which is also the state of partition 7 of the topic `g`."""
    settings = Settings(storage_url=valkey.url, group_initial_rebalance_delay_ms=0)
    async with open_engine(settings) as engine:
        member = Member(engine.groups, "7", "a")
        await member.enter()
        valkey.command("HSET", "rb:{g:7}:offsets", "orders:0", '[42,-1,"",1]')
    valkey.command("RENAME", "rb:{g:7}:group", "rb:{g:7}:state")
    async with open_engine(settings) as engine:
        group = await engine.groups.get("7")
        assert group is not None and list(group.members) == [member.member_id]
        assert await engine.groups.heartbeat("7", member.member_id, member.generation)
        assert [each.offset for each in (await engine.offsets.fetch("7")).values()] == [42]
        topic = await engine.topics.create("g", 8)
        [bounds] = await engine.log.bounds([(topic, 7)])
        assert not isinstance(bounds, KafkaError)


async def test_a_group_begins_again_after_some_of_its_keys_were_evicted(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url, group_initial_rebalance_delay_ms=0)) as engine:
        for lost in ("state", "head"):
            old = Member(engine.groups, lost, "old")
            await old.enter()
            valkey.command("HSET", f"rb:{{g:{lost}}}:offsets", "orders:0", '[42,-1,"",1]')
            valkey.command("DEL", f"rb:{{g:{lost}}}:{lost}")
        async with open_engine(engine.settings) as other:
            for lost in ("state", "head"):
                new = Member(other.groups, lost, "new")
                await new.enter()
                assert valkey.command("HKEYS", f"rb:{{g:{lost}}}:sessions") == [new.member_id.encode()]
                assert valkey.command("ZRANGE", f"rb:{{g:{lost}}}:beats", 0, -1) == [new.member_id.encode()]
                assert [each.offset for each in (await other.offsets.fetch(lost)).values()] == [42]
