"""The partitions of internal topics, and the numbers of tasks."""

import time
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.streams_groups.internal_topics import PARTITIONS_MAX, Configured, Status, configure
from redbroker.engine.rules.streams_groups.topology import Copartition, InternalTopic, Subtopology, Topology
from tests.engine.rules.streams_groups.topologies import SOURCES, topologies
from tests.support.repetitions import quick_examples

EXISTING = {"a": 2, "b": 6, "c": 6}


def part(sources: str = "", *, writes: str = "", joins: bool = False, log: str = "", **reads: int) -> Subtopology:
    """A subtopology. `reads` are its repartition topics with their partitions. `joins`: all are co-partitioned."""
    return Subtopology(
        "",
        tuple(sources.split()),
        changelogs=tuple(map(InternalTopic, log.split())),
        repartition_sinks=tuple(writes.split()),
        repartition_sources=tuple(InternalTopic(*each) for each in reads.items()),
        copartitions=(Copartition(tuple(range(len(sources.split()))), (), tuple(range(len(reads)))),) * joins,
    )


def configured(*parts: Subtopology, **more: int) -> Configured:
    numbered = tuple(replace(each, id=str(place)) for place, each in enumerate(parts))
    return configure(Topology(0, numbered), EXISTING | more)


def missing(result: Configured) -> dict[str, int]:
    return {topic.name: topic.partitions for topic in result.missing}


@pytest.mark.parametrize(
    ("parts", "topics", "tasks"),
    [
        ([part("a b", log="log")], {"log": 6}, [6]),
        ([part("a b", writes="r"), part(r=0, log="log")], {"r": 6, "log": 6}, [6, 6]),
        ([part("b", writes="r"), part(r=3, writes="s"), part(s=0)], {"r": 3, "s": 3}, [6, 3, 3]),
        ([part(s=0), part(r=0, writes="s"), part("a", writes="r")], {"r": 2, "s": 2}, [2, 2, 2]),
        ([part("a", writes="r"), part("b", writes="r"), part(r=0)], {"r": 2}, [2, 6, 2]),
        ([part("a", writes="r"), part(r=0, writes="s"), part("b", s=0, writes="s")], {"r": 2, "s": 2}, [2, 2, 6]),
        ([part(r=0, writes="s"), part("a", writes="r"), part("b", s=0, writes="s")], {"r": 2, "s": 6}, [2, 2, 6]),
        ([part("a", r=0, writes="r")], {"r": 2}, [2]),
        ([part("b", writes="r"), part("a", r=0, joins=True)], {"r": 2}, [6, 2]),
        ([part("a", writes="r"), part("b", writes="s"), part(r=0, s=0, joins=True)], {"r": 6, "s": 6}, [2, 6, 6]),
        ([part("b", writes="r s"), part(r=0, s=3, joins=True)], {"r": 3, "s": 3}, [6, 3]),
        ([part("b", writes="r s"), part(r=0, joins=True), part(s=3)], {"r": 3, "s": 3}, [6, 3, 3]),
        ([part(r=50_000, log="log")], {"r": 50_000, "log": 50_000}, [50_000]),
    ],
)
def test_partitions_and_tasks(parts: list[Subtopology], topics: dict[str, int], tasks: list[int]) -> None:
    result = configured(*parts)
    assert (missing(result), list(result.tasks.values())) == (topics, tasks)
    assert result.problem[0] == Status.MISSING_INTERNAL_TOPICS
    assert not result.ready


def test_subtopology_10_comes_after_2() -> None:
    parts = [part("a"), part("a"), part("a", writes="r"), *[part("a")] * 7, part("b", r=0, writes="r")]
    assert missing(configured(*parts)) == {"r": 2}


def test_missing_source_topics_come_before_all_other_problems() -> None:
    result = configured(part("a b y", joins=True), part("x", r=0))
    message = "Source topics are missing: 'x', 'y'. fix: create them"
    assert result == Configured(None, {}, (), (Status.MISSING_SOURCE_TOPICS, message))


@pytest.mark.parametrize(
    ("parts", "words"),
    [
        ([part("a b", joins=True)], "'a' has 2 partitions and 'b' has 6"),
        ([part("a", r=3, joins=True)], "'a' has 2 partitions and 'r' has 3"),
        ([part(r=3, s=4, joins=True)], "'r' has 3 partitions and 's' has 4"),
        ([part("a", log="c")], "'c' has 6 partitions, but needs 2"),
        ([part("a", writes="c"), part(c=0, log="log")], "'c' has 6 partitions, but needs 2"),
    ],
)
def test_incorrectly_partitioned_topics(parts: list[Subtopology], words: str) -> None:
    result = configured(*parts)
    assert (result.subtopologies, result.tasks, result.missing) == (None, {}, ())
    assert result.problem[0] == Status.INCORRECTLY_PARTITIONED_TOPICS
    assert words in result.problem[1]


@pytest.mark.parametrize(
    ("parts", "words"),
    [
        ([part("a", r=0)], "leads to the repartition topics 'r'"),
        ([part(r=0, writes="s"), part(s=0, writes="r")], "leads to the repartition topics 'r', 's'"),
        ([part("a"), part(log="log")], "'1' reads no topic"),
    ],
)
def test_partitions_that_nothing_determines(parts: list[Subtopology], words: str) -> None:
    with pytest.raises(KafkaError, match=words) as caught:
        configured(*parts)
    assert caught.value.code == ErrorCode.STREAMS_INVALID_TOPOLOGY


def test_a_topology_with_too_many_tasks_is_not_ready() -> None:
    assert configured(part("a"), part("big"), big=PARTITIONS_MAX - 2).ready
    assert "100001 partitions" in configured(part("a"), part("big"), big=PARTITIONS_MAX - 1).problem[1]
    assert not configured(part(r=2**31 - 1)).missing
    assert not configured(part("a big"), big=PARTITIONS_MAX - 1).ready


def test_a_long_chain_in_the_worst_order_takes_linear_time() -> None:
    def seconds(count: int) -> float:
        parts = [part(writes=f"r{each}", **{f"r{each + 1}": 0}) for each in range(count)]
        began = time.process_time()
        assert set(configured(*parts, part("a", writes=f"r{count}")).tasks.values()) == {2}
        return time.process_time() - began

    assert min(seconds(4000), seconds(4000)) < 120 * seconds(100) + 0.2


@quick_examples(20)
@given(topologies(), st.fixed_dictionaries(dict.fromkeys(SOURCES, st.sampled_from([4, 4, 2, 7]))))
def test_a_topology_is_ready_and_the_same_when_its_topics_exist(topology: Topology, partitions: dict[str, int]) -> None:
    first = configure(topology, partitions)
    if first.subtopologies is None:
        assert first.problem[0] == Status.INCORRECTLY_PARTITIONED_TOPICS
        return
    for place, topic in enumerate(first.missing):
        assert configure(topology, partitions).missing == first.missing[place:]
        partitions = partitions | {topic.name: topic.partitions}
    assert configure(topology, partitions) == Configured(first.subtopologies, first.tasks)
    for sent, each in zip(topology.subtopologies, first.subtopologies, strict=True):
        assert first.tasks[each.id] == max(partitions[name] for name in each.sources)
        assert each.changelogs == tuple(replace(log, partitions=first.tasks[each.id]) for log in sent.changelogs)
        assert not each.copartitions or len({partitions[name] for name in each.sources}) == 1
