"""Requests for the offsets of share groups. In each cell, an empty group has read 10 records and accepted 4 of them."""

import time
from collections.abc import Awaitable, Callable
from typing import Any

from redbroker.wire.records import Record, build_batch
from tests.kafka_clients.share_groups.members import ShareMember
from tests.kafka_clients.transactions.producer import PASSING, error_name, until
from tests.kafka_clients.transactions.stage import Stage

RECORDS = 10
ACCEPTED = ((0, 2), (5, 5))
UNKNOWN = "unknown"


async def reader(stage: Stage, topic: str, topic_id: Any) -> str:
    """Return a new group. Record 3 is the first that it must read again."""
    member = ShareMember(stage, stage.name("group"))
    await member.configure("share.auto.offset.reset", "earliest")
    await member.join(topic)
    asked = {"group_id": member.group, "member_id": member.id, "max_wait_ms": 500, "min_bytes": 1, "batch_size": 100}

    async def fetch() -> Any:
        """Open a session, and wait for the records: Kafka prepares the share partition at the first request."""
        partition = {"partition_index": 0, "acknowledgement_batches": []}
        await stage.ask("ShareFetch", 1, **asked, share_session_epoch=-1, max_records=0, topics=[])
        response = await stage.ask(
            "ShareFetch",
            1,
            **asked,
            share_session_epoch=0,
            max_records=100,
            topics=[{"topic_id": topic_id, "partitions": [partition]}],
        )
        found = [each for topic in response.responses for each in topic.partitions]
        return found and found[0].acquired_records

    acquired = await until(fetch)
    assert [(each.first_offset, each.last_offset) for each in acquired] == [(0, RECORDS - 1)], acquired
    accepted = [{"first_offset": first, "last_offset": last, "acknowledge_types": [1]} for first, last in ACCEPTED]
    partition = {"partition_index": 0, "acknowledgement_batches": accepted}
    response = await stage.ask(
        "ShareAcknowledge",
        1,
        group_id=member.group,
        member_id=member.id,
        share_session_epoch=1,
        topics=[{"topic_id": topic_id, "partitions": [partition]}],
    )
    assert not response.responses[0].partitions[0].error_code, response
    await stage.ask(
        "ShareAcknowledge", 1, group_id=member.group, member_id=member.id, share_session_epoch=-1, topics=[]
    )
    await member.beat(-1)
    return member.group


async def fill(stage: Stage, topic: str) -> None:
    """Write the records to partition 0."""
    records = build_batch([Record(number, int(time.time() * 1000), b"k", b"v") for number in range(RECORDS)])
    entry = {"name": topic, "partition_data": [{"index": 0, "records": records}]}

    async def send() -> Any:
        response = await stage.ask("Produce", 9, acks=-1, timeout_ms=10_000, topic_data=[entry])
        return response.responses[0].partition_responses[0].error_code not in PASSING

    await until(send)


def id_of(topic: Any) -> str:
    """Return a note if a topic in a response has no id."""
    return "" if topic.topic_id.int else "no id, "


def result(found: Any) -> str:
    """Return an error, or the start offset and the lag if there are some."""
    if found.error_code:
        return error_name(found.error_code)
    return f"{found.start_offset} lag {found.lag}" if hasattr(found, "lag") else "NONE"


async def described(stage: Stage, group: str, topics: Any = None) -> str:
    """Return how far a group has read these topics, or all partitions in which it has begun."""
    response = await stage.ask("DescribeShareGroupOffsets", 1, groups=[{"group_id": group, "topics": topics}])
    found = response.groups[0]
    words = [
        f"{id_of(each)}{part.partition_index}: {result(part)}"
        for each in sorted(found.topics, key=lambda topic: topic.topic_name)
        for part in each.partitions
        if topics is not None or part.start_offset != -1
    ]
    return "; ".join([error_name(found.error_code), *words])


def describe(*partitions: int, topic: str = "") -> Callable[[Stage, str, str], Awaitable[str]]:
    async def ask(stage: Stage, group: str, read: str) -> str:
        return await described(stage, group, [{"topic_name": topic or read, "partitions": list(partitions)}])

    return ask


def alter(*offsets: tuple[int, int], topic: str = "") -> Callable[[Stage, str, str], Awaitable[str]]:
    async def ask(stage: Stage, group: str, read: str) -> str:
        partitions = [{"partition_index": number, "start_offset": offset} for number, offset in offsets]
        topics = [{"topic_name": topic or read, "partitions": partitions}]
        response = await stage.ask("AlterShareGroupOffsets", 0, group_id=group, topics=topics)
        found = [
            f"{id_of(each)}{part.partition_index}: {result(part)}"
            for each in response.responses
            for part in each.partitions
        ]
        answer = "; ".join([error_name(response.error_code), *found])
        return f"{answer}\nthen {await described(stage, group)}"

    return ask


def delete(*topics: str) -> Callable[[Stage, str, str], Awaitable[str]]:
    async def ask(stage: Stage, group: str, read: str) -> str:
        named = [{"topic_name": topic or read} for topic in topics]
        response = await stage.ask("DeleteShareGroupOffsets", 0, group_id=group, topics=named)
        found = sorted(id_of(each) + result(each) for each in response.responses)
        return "; ".join([error_name(response.error_code), *found]) + f"\nthen {await described(stage, group)}"

    return ask


async def describe_all(stage: Stage, group: str, read: str) -> str:
    return await described(stage, group)


async def describe_nothing(stage: Stage, group: str, read: str) -> str:
    return await described(stage, group, [])


CELLS: dict[str, Callable[[Stage, str, str], Awaitable[str]]] = {
    "describe all": describe_all,
    "describe nothing": describe_nothing,
    "describe, partition 0": describe(0),
    "describe, partition 1": describe(1),
    "describe, twice": describe(0, 0),
    "describe, unknown partition": describe(0, 9),
    "describe, unknown topic": describe(0, topic=UNKNOWN),
    "alter to 5": alter((0, 5)),
    "alter to 0": alter((0, 0)),
    "alter to 50": alter((0, 50)),
    "alter to -1": alter((0, -1)),
    "alter to -2": alter((0, -2)),
    "alter partition 1": alter((1, 0)),
    "alter twice": alter((0, 5), (0, 6)),
    "alter unknown partition": alter((0, 5), (9, 5)),
    "alter unknown topic": alter((0, 5), topic=UNKNOWN),
    "alter nothing": alter(),
    "delete": delete(""),
    "delete twice": delete("", ""),
    "delete unknown topic": delete(UNKNOWN),
    "delete both": delete(UNKNOWN, ""),
    "delete nothing": delete(),
}
