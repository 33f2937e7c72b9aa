"""Topologies: equality, storage, and which ones are valid."""

import json
from dataclasses import replace

import pytest
from hypothesis import given

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.requests.admin import INTERNAL_TOPICS
from redbroker.engine.rules.streams_groups.topology import (
    Copartition,
    InternalTopic,
    Subtopology,
    Topology,
    check_names,
    check_topology,
    topology_from_json,
)
from tests.engine.rules.streams_groups.topologies import topologies
from tests.support.repetitions import quick_examples

FIRST = Subtopology("0", ("a", "b"), repartition_sinks=("r", "unread"))
SECOND = Subtopology(
    "1",
    ("c",),
    changelogs=(InternalTopic("log", configs=(("cleanup.policy", "compact"),)),),
    repartition_sources=(InternalTopic("r"),),
    copartitions=(Copartition((0,), (), (0,)),),
)
TOPOLOGY = Topology(0, (FIRST, SECOND))


def changed(**fields: object) -> Topology:
    return Topology(0, (FIRST, replace(SECOND, **fields)))


def error_of(topology: Topology) -> KafkaError:
    with pytest.raises(KafkaError) as caught:
        check_topology(topology)
    assert "fix: " in caught.value.message
    return caught.value


def test_a_source_topic_is_not_internal_although_it_is_a_changelog() -> None:
    table = Subtopology("0", ("prices",), changelogs=(InternalTopic("prices"), InternalTopic("sums")))
    assert Topology(0, (table,)).internal_topics == {"sums"}


def test_topics_by_use() -> None:
    assert TOPOLOGY.sources == {"a", "b", "c", "r"}
    assert TOPOLOGY.topics == {"a", "b", "c", "r", "log"}
    assert TOPOLOGY.all_topic_names == {"a", "b", "c", "r", "log", "unread"}


def test_only_the_order_of_subtopologies_does_not_count() -> None:
    assert {Topology(0, (SECOND, FIRST))} == {TOPOLOGY}
    assert Topology(1, (FIRST, SECOND)) != TOPOLOGY
    assert Topology(0, (replace(FIRST, source_topics=("b", "a")), SECOND)) != TOPOLOGY


@quick_examples(20)
@given(topologies())
def test_a_valid_topology_is_the_same_after_it_was_stored(topology: Topology) -> None:
    check_topology(topology)
    assert {topology_from_json(json.loads(json.dumps(topology.to_json())))} == {topology}


def test_fields_of_later_versions_stay_and_do_not_count() -> None:
    stored = TOPOLOGY.to_json()
    second = stored["subtopologies"][1]
    parts = [stored, second, *second["changelogs"], *second["repartition_sources"], *second["copartitions"]]
    for number, each in enumerate(parts):
        each.update(later=[number], extra=number)
    loaded = topology_from_json(stored)
    assert {loaded} == {TOPOLOGY}
    assert loaded.to_json() == stored


@pytest.mark.parametrize("name", [*sorted(INTERNAL_TOPICS), "", ".", "..", "a b", "a\n", "ä", "x" * 250])
def test_a_wrong_name_is_rejected_in_each_list(name: str) -> None:
    for topology in (
        changed(source_topics=(name,)),
        changed(repartition_sinks=(name,)),
        changed(repartition_sources=(InternalTopic(name),)),
        changed(changelogs=(InternalTopic(name),)),
    ):
        error = error_of(topology)
        assert error.code == ErrorCode.STREAMS_INVALID_TOPOLOGY
        assert f"'{name[:249]}'" in error.message


def test_unusual_names_are_valid() -> None:
    check_topology(changed(source_topics=("...", "__own", "x" * 249)))


@pytest.mark.parametrize(
    ("topology", "words"),
    [
        (changed(changelogs=(InternalTopic("log", 3),)), "send 0 as the partitions of 'log'"),
        (Topology(-1, (FIRST,)), "epoch -1"),
        (changed(id="0"), "subtopology '0' more than once"),
        (changed(changelogs=(InternalTopic("log"),) * 2), "changelog 'log' more than once"),
        (changed(repartition_sources=(InternalTopic("r"),) * 2), "repartition topic 'r' more than once"),
        (changed(changelogs=(InternalTopic("log", configs=(("k", "1"), ("k", "2"))),)), "config 'k' more than once"),
        (changed(repartition_sources=(InternalTopic("r", -1),)), "'r' has -1 partitions"),
        (changed(copartitions=(Copartition(source_topics=(1,)),)), "index 1"),
        (changed(copartitions=(Copartition(repartition_sources=(-1,)),)), "index -1"),
    ],
)
def test_an_invalid_topology_is_rejected(topology: Topology, words: str) -> None:
    error = error_of(topology)
    assert error.code == ErrorCode.STREAMS_INVALID_TOPOLOGY
    assert words in error.message


def test_names_are_checked_before_patterns_and_patterns_before_changelogs() -> None:
    assert "'a b'" in error_of(changed(source_topics=("a b",), source_patterns=("a.*",))).message
    topology = changed(source_patterns=("a.*",), changelogs=(InternalTopic("log", 3),))
    check_names(topology)
    assert error_of(topology).code == ErrorCode.INVALID_REQUEST


def test_a_message_stays_short() -> None:
    message = error_of(changed(source_topics=tuple(f"{each}{'x' * 5000}" for each in range(100)))).message
    assert "and 97 more" in message
    assert len(message) < 1000
