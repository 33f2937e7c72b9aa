"""Scenes with offsets that are committed in transactions."""

import uuid
from typing import Any

from tests.kafka_clients.transactions.producer import CONCURRENT, PASSING, Producer, error_name, until
from tests.kafka_clients.transactions.stage import EPOCHS, IDS, STATES, Cells, Stage, final, identified, scene
from tests.support.requests import error_codes

ADDS_GROUP_SINCE = 5
IDS_SINCE = 6
OFFSET = 5


class Group:
    """A group, and the fields that name one of its members."""

    def __init__(self, stage: Stage) -> None:
        self.stage = stage
        self.id = stage.name("group")
        self.member: dict[str, Any] = {}

    async def join_classic(self, instance: str | None = None) -> Group:
        """Add a member with the classic protocol, and finish the rebalance."""
        fields: dict[str, Any] = {
            "group_id": self.id,
            "session_timeout_ms": 30_000,
            "rebalance_timeout_ms": 30_000,
            "group_instance_id": instance,
            "protocol_type": "consumer",
            "protocols": [{"name": "range", "metadata": bytes(10)}],
            "member_id": "",
        }

        async def join() -> Any:
            joined = await self.stage.ask("JoinGroup", 9, **fields)
            fields["member_id"] = joined.member_id
            return not joined.error_code and joined

        joined = await until(join)
        named = {"group_id": self.id, "generation_id": joined.generation_id, "member_id": joined.member_id}
        await self.stage.ask(
            "SyncGroup",
            5,
            **named,
            group_instance_id=instance,
            protocol_type="consumer",
            protocol_name="range",
            assignments=[{"member_id": joined.member_id, "assignment": b""}],
        )
        self.member = {
            "generation_id_or_member_epoch": joined.generation_id,
            "member_id": joined.member_id,
            "group_instance_id": instance,
        }
        return self

    async def join_consumer(self) -> Group:
        """Add a member with the protocol of KIP-848."""
        member_id = str(uuid.uuid4())

        async def join() -> Any:
            joined = await self.stage.ask(
                "ConsumerGroupHeartbeat",
                1,
                group_id=self.id,
                member_id=member_id,
                member_epoch=0,
                rebalance_timeout_ms=30_000,
                subscribed_topic_names=[self.stage.topic],
                topic_partitions=[],
            )
            return not joined.error_code and joined

        joined = await until(join)
        self.member = {"generation_id_or_member_epoch": joined.member_epoch, "member_id": member_id}
        return self

    async def offset(self, require_stable: bool = True, version: int = 8) -> str:
        """Return the committed offset of partition 0, or the error."""
        topics = [{"name": self.stage.topic, "partition_indexes": [0]}]

        async def ask() -> Any:
            fields = {"group_id": self.id, "topics": topics}
            named = {"groups": [fields]} if version >= 8 else fields
            response = await self.stage.ask("OffsetFetch", version, require_stable=require_stable, **named)
            group = response.groups[0] if version >= 8 else response
            return group.error_code not in PASSING and group

        group = await until(ask)
        if group.error_code:
            return error_name(group.error_code)
        part = group.topics[0].partitions[0]
        return error_name(part.error_code) if part.error_code else str(part.committed_offset)


async def add_group(stage: Stage, producer: Producer, group: Group) -> None:
    """Send AddOffsetsToTxn."""

    async def ask() -> bool:
        response = await stage.ask("AddOffsetsToTxn", 4, **identified(producer, {}), group_id=group.id)
        assert response.error_code in {0, CONCURRENT}, error_name(response.error_code)
        return not response.error_code

    await until(ask)


def offset_topics(stage: Stage, version: int, **changes: Any) -> list[dict[str, Any]]:
    """Return the topics of TxnOffsetCommit and OffsetCommit."""
    topic = {"topic_id": stage.topic_id} if version >= IDS_SINCE else {"name": stage.topic}
    partition = {"partition_index": 0, "committed_offset": OFFSET, "committed_metadata": ""}
    partition |= {name: value for name, value in changes.items() if name in partition}
    return [topic | {name: value for name, value in changes.items() if name in topic} | {"partitions": [partition]}]


def commit_cells(stage: Stage, version: int) -> Cells:
    """Return the cells of TxnOffsetCommit. Each ends with the offset after the transaction was committed."""
    with_group = version >= ADDS_GROUP_SINCE

    async def cell(
        state: str = "Empty",
        change: dict[str, Any] | None = None,
        *,
        add: bool = True,
        group: Group | None = None,
        member: dict[str, Any] | None = None,
        **changes: Any,
    ) -> str:
        producer = await stage.in_state(state, 2 if with_group else 1)
        group = group or Group(stage)
        if add and not with_group and state in ("Empty", "Ongoing"):
            await add_group(stage, producer, group)
        fields = identified(producer, change or {}) | {"group_id": group.id} | group.member | (member or {})
        fields["topics"] = changes.pop("topics", None) or offset_topics(stage, version, **changes)
        note, response = await final(lambda: stage.ask("TxnOffsetCommit", version, **fields), error_codes)
        errors = " ".join(error_name(part.error_code) for topic in response.topics for part in topic.partitions)
        if (await producer.settled()).transaction_state == "Ongoing":
            await producer.end(True)
        return f"{note}{errors}; then offset {await group.offset()}"

    cells = {
        "new group": cell(),
        "epoch and ids as in the transaction": cell("Ongoing"),
        **{f"{state}, group not added": cell(state, add=False) for state in STATES},
        **{name: cell("Ongoing", change) for name, change in (EPOCHS | IDS).items() if change},
        "unknown topic": cell(topic_id=uuid.uuid4(), name="missing"),
        "unknown partition": cell(partition_index=9),
        "metadata of 4096 bytes": cell(committed_metadata="x" * 4096),
        "metadata of 4097 bytes": cell(committed_metadata="x" * 4097),
        "no metadata": cell(committed_metadata=None),
        "offset -1": cell(committed_offset=-1),
        "empty group id": cell(member={"group_id": ""}),
    }
    if version >= 3:
        cells |= {
            "new group, generation 1": cell(member={"generation_id_or_member_epoch": 1}),
            "new group, member id": cell(member={"member_id": "m"}),
            "new group, generation 1 and member id": cell(
                member={"generation_id_or_member_epoch": 1, "member_id": "m"}
            ),
        }

    async def in_group(kind: str, change: dict[str, Any], named: bool = True) -> str:
        group = Group(stage)
        if kind == "consumer":
            await group.join_consumer()
        else:
            await group.join_classic("instance" if kind == "static" else None)
        member = {}
        if named:
            member = group.member | change
            member["generation_id_or_member_epoch"] += member.pop("later", 0)
        group.member = {}
        return await cell(group=group, member=member)

    for kind in ("classic", "consumer"):
        cells[f"{kind} group, no member"] = in_group(kind, {}, named=False)
        if version >= 3:
            cells |= {
                f"{kind} group, member": in_group(kind, {}),
                f"{kind} group, unknown member": in_group(kind, {"member_id": "unknown"}),
                f"{kind} group, generation or epoch -1": in_group(kind, {"later": -1}),
                f"{kind} group, generation or epoch +1": in_group(kind, {"later": 1}),
                f"{kind} group, unknown instance": in_group(kind, {"group_instance_id": "unknown"}),
            }
    if version >= 3:
        cells["static member"] = in_group("static", {})
        cells["static member, other member id"] = in_group("static", {"member_id": "other"})
    return cells


@scene("TxnOffsetCommit v0")
def commit_v0(stage: Stage) -> Cells:
    return commit_cells(stage, 0)


@scene("TxnOffsetCommit v4")
def commit_v4(stage: Stage) -> Cells:
    return commit_cells(stage, 4)


@scene("TxnOffsetCommit v5")
def commit_v5(stage: Stage) -> Cells:
    return commit_cells(stage, 5)


@scene("TxnOffsetCommit v6")
def commit_v6(stage: Stage) -> Cells:
    return commit_cells(stage, 6)


@scene("OffsetFetch with an open transaction")
def fetch_open(stage: Stage) -> Cells:
    async def cell(*steps: str) -> str:
        producer = await stage.in_state("Empty")
        group = Group(stage)
        found = []
        for step in steps:
            word, _, number = step.partition(" ")
            if word == "offsets":
                await add_group(stage, producer, group)
                topics = offset_topics(stage, 4, committed_offset=int(number))
                fields = identified(producer, {}) | {"group_id": group.id, "topics": topics}
                response = await stage.ask("TxnOffsetCommit", 4, **fields)
                assert not any(error_codes(response)), response
            elif word == "plain":
                topics = offset_topics(stage, 4, committed_offset=int(number))
                fields = {"generation_id_or_member_epoch": -1, "member_id": "", "topics": topics}
                response = await stage.ask("OffsetCommit", 8, group_id=group.id, **fields)
                found += [error_name(each) for each in error_codes(response)]
            elif word == "delete":
                response = await stage.ask("DeleteGroups", 2, groups_names=[group.id])
                found.append(f"deleted {error_name(response.results[0].error_code)}")
            elif word == "forget":
                topics = [{"name": stage.topic, "partitions": [{"partition_index": 0}]}]
                response = await stage.ask("OffsetDelete", 0, group_id=group.id, topics=topics)
                found.append(f"forgotten {' '.join(map(error_name, error_codes(response))) or 'NONE'}")
            elif word == "stable":
                found.append(f"stable {await group.offset(True, int(number or 8))}")
            elif word == "any":
                found.append(f"any {await group.offset(False)}")
            else:
                await producer.end(word == "commit")
        return ", ".join(found)

    scripts = (
        "offsets 5, any, stable, stable 7, commit, stable",
        "plain 3, offsets 5, any, stable, stable 7, commit, any",
        "plain 3, offsets 5, abort, stable",
        "plain 3, offsets 5, plain 4, any, stable, commit, stable",
        "plain 3, offsets 5, plain 4, abort, stable",
        "offsets 5, offsets 6, commit, stable",
        "offsets 6, offsets 5, commit, stable",
        "offsets 5, commit, offsets 7, any, abort, stable",
        "plain 3, offsets 5, delete, any, stable, commit, stable",
        "plain 3, offsets 5, forget, any, stable, commit, stable",
        "offsets 5, delete, stable, commit, stable",
    )
    return {script: cell(*script.split(", ")) for script in scripts}
