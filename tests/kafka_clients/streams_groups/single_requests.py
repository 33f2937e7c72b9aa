"""Heartbeats with one unusual field, and requests of one protocol to the groups of another."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from tests.kafka_clients.share_groups.scenes import ANSWERS, KINDS, Ask, error, existing, listed
from tests.kafka_clients.streams_groups import shown
from tests.kafka_clients.streams_groups.application import NO_TASKS, Application
from tests.kafka_clients.transactions.stage import Stage

TASK = [{"subtopology_id": "0", "partitions": [0]}]
TAG = {"key": "zone", "value": "x"}
OFFSET = {"subtopology_id": "0", "partition": 0, "offset": 5}
EMPTY_TOPOLOGY = {"epoch": 0, "subtopologies": []}

FIELDS: dict[str, dict[str, Any]] = {
    "nothing unusual": {},
    **{f"empty {name}": {name: ""} for name in ("group_id", "member_id", "instance_id", "rack_id", "process_id")},
    **{f"blank {name}": {name: " "} for name in ("group_id", "member_id", "instance_id", "rack_id")},
    "long member_id": {"member_id": "x" * 300},
    "no process_id": {"process_id": None},
    "epoch -2 without instance_id": {"member_epoch": -2},
    "epoch -3": {"member_epoch": -3},
    **{f"rebalance timeout {ms}": {"rebalance_timeout_ms": ms} for ms in (-2, -1, 0)},
    "no topology": {"topology": None},
    "no subtopologies": {"topology": EMPTY_TOPOLOGY},
    "leave with a topology": {"member_epoch": -1, "topology": EMPTY_TOPOLOGY},
    "leave with some tasks": {"member_epoch": -1, "active_tasks": None},
    "no tasks": dict.fromkeys(NO_TASKS),
    **{f"no {role}": {role: None} for role in NO_TASKS},
    **{f"one of {role}": {role: TASK} for role in NO_TASKS},
    **{f"unknown subtopology in {role}": {role: [{"subtopology_id": "9", "partitions": []}]} for role in NO_TASKS},
    **{f"task {at}": {"active_tasks": [{"subtopology_id": "0", "partitions": [at]}]} for at in (-1, 2)},
    "a subtopology twice in the tasks": {"active_tasks": TASK * 2},
    "no client_tags": {"client_tags": None},
    "a tag twice": {"client_tags": [TAG, TAG]},
    "an empty tag": {"client_tags": [{"key": "", "value": ""}]},
    "an empty endpoint": {"user_endpoint": {"host": "", "port": 0}},
    "port 65535": {"user_endpoint": {"host": "localhost", "port": 65_535}},
    "an offset twice": {"task_offsets": [OFFSET, OFFSET]},
    "an offset of an unknown subtopology": {"task_offsets": [OFFSET | {"subtopology_id": "9"}]},
}

TOPOLOGIES = (
    " ", "+store", "two two", "two | two", "two +store +store", "two +store | three +store", "two +store,partitions=2",
    "two +store,partitions=-1", "two +no/name", "no/name", "two >no/name", "two >again | <no/name",
    "__consumer_offsets", "two +__transaction_state", "two >__consumer_offsets", "two >again", "<again",
    "<again,partitions=2", "two >again | <again,partitions=-1", "<again >again", "two <again >again",
    "<left >right | <right >left", "two >three | three", "=two", "missing | <again",
)  # fmt: skip

SUBTOPOLOGIES: dict[str, dict[str, Any]] = {
    "a pattern": {"source_topic_regex": ["t.*"]},
    "an empty id": {"subtopology_id": ""},
    "the id of another": {"subtopology_id": "1"},
    "an empty topic name": {"source_topics": [""]},
    "an empty copartition group": {"copartition_groups": [{}]},
    **{
        f"copartition group with {name} {at}": {"copartition_groups": [{name: [at]}]}
        for name in ("source_topics", "source_topic_regex", "repartition_source_topics")
        for at in (-1, 1)
    },
}


async def _with_fields(stage: Stage, fields: dict[str, Any]) -> str:
    """Return the answers to a member that joins with these fields, and to one that sends them later."""
    application = Application(stage, "two")
    member = application.member("a")
    joined = shown.heartbeat(await member.send(**(member.first_fields() | fields)))
    await member.send(**(fields | dict.fromkeys(NO_TASKS) | {"member_epoch": -1, "topology": None}))
    await application.dissolve()
    await member.joins()
    return f"{joined}; later {shown.heartbeat(await member.send(**(member.tasks | fields)))}"


async def _with_topology(stage: Stage, topology: str, change: dict[str, Any], epoch: int = 0) -> str:
    """Return the answer to a member with this topology, and whether the group exists then."""
    application = Application(stage, topology)
    member = application.member("a")
    fields = member.first_fields(epoch=epoch)
    fields["topology"]["subtopologies"][0] |= change
    return f"{shown.heartbeat(await member.send(**fields))}; then {error(await application.described())}"


async def _describe(stage: Stage, *names: str) -> str:
    application = Application(stage, "two")
    await application.member("a").joins()
    ids = [application.group if name == "known" else name and stage.name(name) for name in names]
    response = await stage.ask("StreamsGroupDescribe", 1, group_ids=ids)
    return " ".join(sorted(map(error, response.groups))) or "no groups"


# --- groups of other protocols


def _streams_heartbeat(epoch: int | None) -> Ask:
    async def ask(stage: Stage, group: str, named: dict[str, Any]) -> str:
        application = Application(stage, "two")
        application.group = group
        if epoch == 0:
            return await application.member("b").joins()
        return error(await application.member(named["id"]).send(member_epoch=epoch or named["epoch"]))

    return ask


async def _streams_describe(stage: Stage, group: str, named: dict[str, Any]) -> str:
    return error((await stage.ask("StreamsGroupDescribe", 1, group_ids=[group])).groups[0])


STREAMS_ANSWERS: dict[str, Ask] = {
    "StreamsGroupHeartbeat, join": _streams_heartbeat(0),
    "StreamsGroupHeartbeat, stay": _streams_heartbeat(None),
    "StreamsGroupHeartbeat, leave": _streams_heartbeat(-1),
    "StreamsGroupDescribe": _streams_describe,
}


async def _then(stage: Stage, group: str, answer: Awaitable[str]) -> str:
    """Return an answer, and the type and the offset of the group after it."""
    first = (await answer).split("\n")[0]
    offset = await ANSWERS["OffsetFetch"](stage, group, {})
    return f"{first}; then {await listed(stage, group, {})}, offset {offset.removeprefix('NONE ')}"


async def _to_other_group(stage: Stage, kind: str, ask: Ask) -> str:
    group, named = await existing(stage, kind)
    if kind != "unknown":
        await ANSWERS["OffsetCommit v9" if "empty" in kind else "OffsetCommit v9, member"](stage, group, named)
    return await _then(stage, group, ask(stage, group, named))


async def _to_streams_group(stage: Stage, ask: Ask, *, empty: bool) -> str:
    application = Application(stage, "two")
    member = application.member("a")
    await member.joins()
    named = {"id": member.id, "epoch": member.epoch}
    await ANSWERS["OffsetCommit v9, member"](stage, application.group, named)
    if empty:
        await member.leaves()
    return await _then(stage, application.group, ask(stage, application.group, named))


def scenes(stage: Stage) -> dict[str, dict[str, Callable[[], Awaitable[str]]]]:
    """Return the cells by scene."""
    described = ((), ("",), ("known", "known"), ("known", "unknown", ""))
    return {
        "fields": {name: partial(_with_fields, stage, fields) for name, fields in FIELDS.items()},
        "topologies": {
            **{each.strip() or "no topics": partial(_with_topology, stage, each, {}) for each in TOPOLOGIES},
            **{name: partial(_with_topology, stage, "two | three", change) for name, change in SUBTOPOLOGIES.items()},
            "epoch -1": partial(_with_topology, stage, "two", {}, -1),
        },
        "StreamsGroupDescribe": {f"groups {names}": partial(_describe, stage, *names) for names in described},
        **{
            f"to a group: {kind}": {
                name: partial(_to_other_group, stage, kind, ask) for name, ask in STREAMS_ANSWERS.items()
            }
            for kind in KINDS
        },
        **{
            f"to a group: streams{', empty' * empty}": {
                name: partial(_to_streams_group, stage, ask, empty=empty) for name, ask in ANSWERS.items()
            }
            for empty in (False, True)
        },
    }
