"""Requests to share groups, and requests of other protocols to the same names."""

import asyncio
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from tests.kafka_clients.share_groups import late, offsets
from tests.kafka_clients.share_groups.members import ShareMember
from tests.kafka_clients.transactions.offsets import Group
from tests.kafka_clients.transactions.producer import PASSING, create_topic, error_name, until, wait_for_coordinators
from tests.kafka_clients.transactions.stage import Answers, Stage, outcome
from tests.support.wire_client import WireClient

AT_ONCE = 32


async def existing(stage: Stage, kind: str) -> tuple[str, dict[str, Any]]:
    """Create a group of this kind. Return its name, and a member id and epoch."""
    protocol, _, state = kind.partition(", ")
    group = Group(stage)
    if protocol == "share":
        member = ShareMember(stage, group.id)
        await member.join()
        named = {"id": member.id, "epoch": member.epoch}
        if state == "empty":
            await member.beat(-1)
        return group.id, named
    if protocol == "offsets":
        await ANSWERS["OffsetCommit v9"](stage, group.id, {"id": "", "epoch": -1})
    elif protocol == "classic":
        await group.join_classic()
    elif protocol == "consumer":
        await group.join_consumer()
    named = {
        "id": group.member.get("member_id", "unknown"),
        "epoch": group.member.get("generation_id_or_member_epoch", 1),
    }
    if state == "empty" and protocol == "classic":
        await stage.ask("LeaveGroup", 5, group_id=group.id, members=[{"member_id": named["id"]}])
    elif state == "empty":
        await stage.ask("ConsumerGroupHeartbeat", 1, group_id=group.id, member_id=named["id"], member_epoch=-1)
    return group.id, named


KINDS = (
    "unknown",
    "offsets",
    "classic",
    "classic, empty",
    "consumer",
    "consumer, empty",
    "share",
    "share, empty",
)

Ask = Callable[[Stage, str, dict[str, Any]], Awaitable[str]]


def error(response: Any) -> str:
    return error_name(response.error_code)


def first(response: Any) -> str:
    """Return the only error of a response with one partition."""
    if getattr(response, "error_code", 0):
        return error(response)
    return error_name(response.topics[0].partitions[0].error_code)


async def share_join(stage: Stage, group: str, member: dict[str, Any]) -> str:
    return error(await ShareMember(stage, group).beat(0, subscribed_topic_names=[stage.topic]))


def share_beat(epoch: int | None) -> Ask:
    async def ask(stage: Stage, group: str, member: dict[str, Any]) -> str:
        given = member["epoch"] if epoch is None else epoch
        response = await stage.ask("ShareGroupHeartbeat", 1, group_id=group, member_id=member["id"], member_epoch=given)
        return error(response)

    return ask


async def share_describe(stage: Stage, group: str, member: dict[str, Any]) -> str:
    response = await stage.ask("ShareGroupDescribe", 1, group_ids=[group])
    found = response.groups[0]
    return f"{error(found)} {found.group_state} {found.assignor_name}".strip()


async def consumer_join(stage: Stage, group: str, member: dict[str, Any]) -> str:
    return error(
        await stage.ask(
            "ConsumerGroupHeartbeat",
            1,
            group_id=group,
            member_id=str(uuid.uuid4()),
            member_epoch=0,
            rebalance_timeout_ms=30_000,
            subscribed_topic_names=[stage.topic],
            topic_partitions=[],
        )
    )


def consumer_beat(epoch: int | None) -> Ask:
    async def ask(stage: Stage, group: str, member: dict[str, Any]) -> str:
        given = member["epoch"] if epoch is None else epoch
        return error(
            await stage.ask("ConsumerGroupHeartbeat", 1, group_id=group, member_id=member["id"], member_epoch=given)
        )

    return ask


async def consumer_describe(stage: Stage, group: str, member: dict[str, Any]) -> str:
    return error((await stage.ask("ConsumerGroupDescribe", 1, group_ids=[group])).groups[0])


async def join(stage: Stage, group: str, member: dict[str, Any]) -> str:
    response = await stage.ask(
        "JoinGroup",
        9,
        group_id=group,
        session_timeout_ms=30_000,
        rebalance_timeout_ms=30_000,
        member_id="",
        protocol_type="consumer",
        protocols=[{"name": "range", "metadata": bytes(10)}],
    )
    return error(response)


async def sync(stage: Stage, group: str, member: dict[str, Any]) -> str:
    return error(
        await stage.ask(
            "SyncGroup",
            5,
            group_id=group,
            generation_id=member["epoch"],
            member_id=member["id"],
            protocol_type="consumer",
            protocol_name="range",
            assignments=[],
        )
    )


async def heartbeat(stage: Stage, group: str, member: dict[str, Any]) -> str:
    fields = {"group_id": group, "generation_id": member["epoch"], "member_id": member["id"]}
    return error(await stage.ask("Heartbeat", 4, **fields))


async def leave(stage: Stage, group: str, member: dict[str, Any]) -> str:
    response = await stage.ask("LeaveGroup", 5, group_id=group, members=[{"member_id": member["id"]}])
    return error(response) + "".join(f", {error(each)}" for each in response.members)


async def describe(stage: Stage, group: str, member: dict[str, Any]) -> str:
    found = (await stage.ask("DescribeGroups", 6, groups=[group])).groups[0]
    return f"{error(found)} {found.group_state}"


def commit(version: int, *, by_member: bool) -> Ask:
    async def ask(stage: Stage, group: str, member: dict[str, Any]) -> str:
        named = {"generation_id_or_member_epoch": member["epoch"], "member_id": member["id"]} if by_member else {}
        parts = [{"partition_index": 0, "committed_offset": 5, "committed_metadata": ""}]

        async def send() -> Any:
            response = await stage.ask(
                "OffsetCommit", version, group_id=group, **named, topics=[{"name": stage.topic, "partitions": parts}]
            )
            return response.topics[0].partitions[0].error_code not in PASSING and response

        return first(await until(send))

    return ask


async def commit_in_transaction(stage: Stage, group: str, member: dict[str, Any]) -> str:
    producer = stage.producer(2)
    await producer.init()
    parts = [{"partition_index": 0, "committed_offset": 5, "committed_metadata": ""}]

    async def send() -> Any:
        response = await stage.ask(
            "TxnOffsetCommit",
            5,
            group_id=group,
            transactional_id=producer.name,
            producer_id=producer.id,
            producer_epoch=producer.epoch,
            topics=[{"name": stage.topic, "partitions": parts}],
        )
        return response.topics[0].partitions[0].error_code not in PASSING and response

    answer = first(await until(send))
    await producer.end(False)
    return answer


def fetch(*, everything: bool, epoch: bool = False) -> Ask:
    async def ask(stage: Stage, group: str, member: dict[str, Any]) -> str:
        topics = None if everything else [{"name": stage.topic, "partition_indexes": [0]}]
        named = {"member_id": member["id"], "member_epoch": member["epoch"]} if epoch else {"member_epoch": -1}
        response = await stage.ask("OffsetFetch", 9, groups=[{"group_id": group, "topics": topics, **named}])
        found = response.groups[0]
        offsets = [str(part.committed_offset) for topic in found.topics for part in topic.partitions]
        return " ".join([error(found), *offsets])

    return ask


async def delete_offsets(stage: Stage, group: str, member: dict[str, Any]) -> str:
    response = await stage.ask(
        "OffsetDelete", 0, group_id=group, topics=[{"name": stage.topic, "partitions": [{"partition_index": 0}]}]
    )
    return first(response)


def share_offsets(request: Callable[[Stage, str, str], Awaitable[str]]) -> Ask:
    async def ask(stage: Stage, group: str, member: dict[str, Any]) -> str:
        return f"{await request(stage, group, stage.topic)}\n{await listed(stage, group, member)}"

    return ask


async def delete(stage: Stage, group: str, member: dict[str, Any]) -> str:
    answer = error((await stage.ask("DeleteGroups", 2, groups_names=[group])).results[0])
    return f"{answer}; then {await listed(stage, group, member)}"


async def listed(stage: Stage, group: str, member: dict[str, Any]) -> str:
    found = [each for each in (await stage.ask("ListGroups", 5)).groups if each.group_id == group]
    return " ".join([f"{each.group_type} {each.protocol_type or '-'} {each.group_state}" for each in found]) or "none"


ANSWERS: dict[str, Ask] = {
    "ShareGroupHeartbeat, join": share_join,
    "ShareGroupHeartbeat, stay": share_beat(None),
    "ShareGroupHeartbeat, leave": share_beat(-1),
    "ShareGroupDescribe": share_describe,
    "ConsumerGroupHeartbeat, join": consumer_join,
    "ConsumerGroupHeartbeat, stay": consumer_beat(None),
    "ConsumerGroupHeartbeat, leave": consumer_beat(-1),
    "ConsumerGroupDescribe": consumer_describe,
    "JoinGroup": join,
    "SyncGroup": sync,
    "Heartbeat": heartbeat,
    "LeaveGroup": leave,
    "DescribeGroups": describe,
    "OffsetCommit v9": commit(9, by_member=False),
    "OffsetCommit v9, member": commit(9, by_member=True),
    "OffsetCommit v8": commit(8, by_member=False),
    "TxnOffsetCommit": commit_in_transaction,
    "OffsetFetch": fetch(everything=False),
    "OffsetFetch, all": fetch(everything=True),
    "OffsetFetch, member": fetch(everything=False, epoch=True),
    "OffsetDelete": delete_offsets,
    "DescribeShareGroupOffsets": share_offsets(offsets.describe(0)),
    "DescribeShareGroupOffsets, all": share_offsets(offsets.describe_all),
    "AlterShareGroupOffsets": share_offsets(offsets.alter((0, 0))),
    "DeleteShareGroupOffsets": share_offsets(offsets.delete("")),
    "DeleteGroups": delete,
    "ListGroups": listed,
}


# --- heartbeats of members ---------------------------------------------------------------------------------------

HEARTBEATS: dict[str, dict[str, Any]] = {
    "epoch +0": {},
    "epoch +1": {"change": 1},
    "previous epoch": {"back": 0},
    "older epoch": {"back": 1},
    "epoch 0, topics": {"epoch": 0, "topics": 1},
    "epoch 0, no topics": {"epoch": 0},
    "epoch 0, empty topics": {"epoch": 0, "topics": 0},
    "epoch -1": {"epoch": -1},
    "epoch -2": {"epoch": -2},
    "same topics": {"topics": 1},
    "empty topics": {"topics": 0},
    "unknown topic": {"topics": -1},
    "another topic": {"topics": 2},
    "rack": {"rack_id": "a"},
    "empty rack": {"rack_id": ""},
    "empty member id": {"member_id": ""},
    "36 characters": {"epoch": 0, "topics": 1, "member_id": "x" * 36},
    "37 characters": {"epoch": 0, "topics": 1, "member_id": "x" * 37},
    "empty group": {"group_id": ""},
}


async def one_heartbeat(stage: Stage, other_topic: str, given: dict[str, Any]) -> str:
    """Return the response to a heartbeat of a member that has had several epochs."""
    member = ShareMember(stage, stage.name("group"))
    await member.join()
    for _ in range(2):
        other = ShareMember(stage, member.group)
        await other.join()
        await other.beat(-1)
        await until(partial(next_epoch, member))
    topics = {-1: ["unknown"], 0: [], 1: [stage.topic], 2: [other_topic]}
    named = {name: value for name, value in given.items() if name not in ("back", "change", "epoch", "topics")}
    if "topics" in given:
        named["subscribed_topic_names"] = topics[given["topics"]]
    before = member.epoch
    epoch = member.previous - given["back"] if "back" in given else before + given.get("change", 0)
    response = await member.beat(given.get("epoch", epoch), **named)
    if response.error_code:
        return error(response)
    if response.member_epoch < 0:
        return f"epoch {response.member_epoch}"
    assigned = "unchanged" if response.assignment is None else count(response.assignment)
    return f"epoch {response.member_epoch - before:+}, partitions {assigned}, every {response.heartbeat_interval_ms} ms"


async def next_epoch(member: ShareMember) -> bool:
    """Send a heartbeat, and return whether the member has got a new epoch."""
    before = member.epoch
    await member.beat()
    return member.epoch > before


def count(assignment: Any) -> int:
    return sum(len(each.partitions) for each in assignment.topic_partitions)


# --- the assignor ------------------------------------------------------------------------------------------------

TOPICS = {"a": 4, "b": 1, "c": 3, "d": 3}
GROUPS = (
    "a",
    "a a",
    "a a a",
    "a a a a",
    "a a a a a",
    "a a a a a a a a a",
    "b b b",
    "ab ab",
    "abc abc abc",
    "ab a",
    "a bc",
    "ab ab c",
    "cd cd a",
)
"""The topics of each member."""


async def assignment(stage: Stage, names: dict[str, str], subscriptions: str) -> str:
    """Return how many partitions each member gets, and how many members read each partition."""
    group = stage.name("group")
    members = [ShareMember(stage, group) for _ in subscriptions.split()]
    has: dict[str, Any] = {}
    for member, topics in zip(members, subscriptions.split(), strict=True):
        has[member.id] = await member.join(*(names[topic] for topic in topics))
    partitions = sum(TOPICS[topic] for topic in set(subscriptions) - {" "})

    async def settled() -> bool:
        changed = False
        for member in members:
            response = await member.beat()
            if response.assignment:
                has[member.id] = response.assignment
                changed = True
        found = (await stage.ask("ShareGroupDescribe", 1, group_ids=[group])).groups[0]
        current = {found.group_epoch, found.assignment_epoch, *(member.epoch for member in members)}
        return not changed and len(read()) == partitions and len(current) == 1

    def read() -> Counter[Any]:
        return Counter(
            (each.topic_id, number)
            for assigned in has.values()
            for each in assigned.topic_partitions
            for number in each.partitions
        )

    await until(settled, 0.2)
    sizes = " ".join(map(str, sorted(count(has[member.id]) for member in members)))
    return f"{sizes}; readers {' '.join(map(str, sorted(read().values())))}"


# --- all -----------------------------------------------------------------------------------------------------------


async def record(client: WireClient, kinds: Sequence[str] = KINDS) -> dict[str, Answers]:
    """Send everything, to groups of these kinds. Return the answers by scene and cell."""
    await wait_for_coordinators(client)
    stage = Stage(client)
    await stage.new_topic(stage.topic)
    names = {name: stage.name(name) for name in TOPICS}
    for name, partitions in TOPICS.items():
        await create_topic(client, names[name], partitions)
    limit = asyncio.Semaphore(AT_ONCE)

    async def other_protocols(kind: str, ask: Ask) -> str:
        return await ask(stage, *await existing(stage, kind))

    scenes: dict[str, dict[str, Awaitable[str]]] = {
        f"to a group: {kind}": {name: other_protocols(kind, ask) for name, ask in ANSWERS.items()} for kind in kinds
    }
    full = stage.name("topic")
    full_id = await create_topic(client, full, TOPICS["a"])
    await offsets.fill(stage, full)

    async def change_offsets(request: Callable[[Stage, str, str], Awaitable[str]]) -> str:
        return await request(stage, await offsets.reader(stage, full, full_id), full)

    scenes["offsets"] = {name: change_offsets(request) for name, request in offsets.CELLS.items()}
    scenes["late acknowledgements"] = {
        name: cell(late.Reader(stage, stage.name("group"), full, full_id)) for name, cell in late.CELLS.items()
    }
    scenes["heartbeats"] = {name: one_heartbeat(stage, names["c"], given) for name, given in HEARTBEATS.items()}
    scenes["assignments"] = {each: assignment(stage, names, each) for each in GROUPS}
    found = {}
    for scene, cells in scenes.items():
        answers = await asyncio.gather(*(outcome(cell, name, limit) for name, cell in cells.items()))
        found[scene] = dict(zip(cells, answers, strict=True))
    return found
