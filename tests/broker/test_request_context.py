"""Every request that changes something for others has a line in the audit log, with the user's name."""

from typing import Any

import orjson
import pytest

from redbroker.broker.api import APIS
from redbroker.broker.authorizer import Operation
from redbroker.broker.session import Session
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.engine.shares.delayed import new_id
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.wire.primitives import NULL_UUID
from redbroker.wire.records import Record, build_batch
from redbroker.wire.schema import Struct
from tests.support.requests import error_codes
from tests.support.streams_groups import Changelog, Subtopology, joining
from tests.support.transactions import TransactionalProducer
from tests.support.worker import DirectWorker

CHANGING = {Operation.CREATE, Operation.DELETE, Operation.ALTER, Operation.ALTER_CONFIGS, Operation.CLUSTER_ACTION}
CHANGE_NOTHING = {
    "AddPartitionsToTxn",
    "AlterPartitionReassignments",
    "AlterReplicaLogDirs",
    "ElectLeaders",
    "UpdateFeatures",
}
CONFIG = {"name": "retention.ms", "value": "5", "config_operation": 0}
CONFIGS = {"resources": [{"resource_type": 2, "resource_name": "orders", "configs": [CONFIG]}], "validate_only": False}
ACL = {
    "resource_type": 2,
    "resource_name": "orders",
    "resource_pattern_type": 3,
    "principal": "User:bob",
    "host": "*",
    "operation": 3,
    "permission_type": 3,
}
ACL_FILTER = {
    "resource_type_filter": 2,
    "resource_name_filter": "orders",
    "pattern_type_filter": 3,
    "principal_filter": None,
    "host_filter": None,
    "operation": 3,
    "permission_type": 3,
}
QUOTA = {
    "entity": [{"entity_type": "user", "entity_name": "bob"}],
    "ops": [{"key": "producer_byte_rate", "value": 5.0, "remove": False}],
}
PASSWORD = {"name": "bob", "mechanism": 1, "iterations": 8192, "salt": b"s" * 16, "salted_password": b"p" * 32}


def made(struct: Struct, value: dict[str, Any]) -> dict[str, Any]:
    """The fields of a request from plain dicts and lists. What this API does not have is omitted."""
    return {
        field.name: [field.struct.cls(**made(field.struct, each)) for each in value[field.name]]
        if field.struct is not None and isinstance(value[field.name], list)
        else value[field.name]
        for field in struct.fields
        if field.name in value
    }


class Alice:
    """Sends requests of alice, and reads the audit log."""

    def __init__(self, worker: DirectWorker, caplog: pytest.LogCaptureFixture) -> None:
        settings = worker.settings.model_copy(update={"acls": True, "super_users": ("User:alice",)})
        self.worker = DirectWorker(worker.engine, settings)
        self._caplog = caplog
        self._apis = {api.name: api for api in APIS.values()}
        self.logged: set[str] = set()
        self.worker.session = Session("10.0.0.7", "User:alice", "external")

    async def __call__(self, name: str, *, fails: bool = False, **fields: Any) -> str:
        """The change and its details, or an empty text without a line."""
        self._caplog.clear()
        api = self._apis[name]
        response = await self.worker.send(api, api.high, **made(api.request, fields))
        assert bool([*error_codes(response)]) == fails, response
        lines = [orjson.loads(each.getMessage()) for each in self._caplog.records if each.name == "redbroker.audit"]
        for line in lines:
            assert (line.pop("event"), line.pop("principal"), line.pop("host")) == ("changed", "User:alice", "10.0.0.7")
            assert (line.pop("api"), line.pop("listener"), line.pop("count")) == (name, "external", 1)
            del line["timestamp"], line["logger"]
            self.logged.add(name)
        return "; ".join(" ".join(map(str, line.values())) for line in lines)


@pytest.fixture
async def alice(worker: DirectWorker, caplog: pytest.LogCaptureFixture) -> Alice:
    return Alice(worker, caplog)


async def test_every_change_has_a_line(alice: Alice, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = alice.worker.engine
    new = {"name": "orders", "num_partitions": 1, "replication_factor": -1, "assignments": [], "configs": []}
    assert await alice("CreateTopics", topics=[new]) == "create topic orders 1"
    assert not await alice("CreateTopics", topics=[new], fails=True), "it exists already"
    assert not await alice("CreateTopics", topics=[new | {"name": "other"}], validate_only=True)
    wanted = {"topics": [{"name": "auto", "topic_id": NULL_UUID}], "allow_auto_topic_creation": True}
    assert await alice("Metadata", **wanted) == "create topic auto 2"
    assert not await alice("Metadata", **wanted)
    join = joining(Subtopology("0", ["orders"], state_changelog_topics=[Changelog("counts-changelog")]))
    assert await alice("StreamsGroupHeartbeat", **join) == "create topic counts-changelog 1"
    more = [{"name": "orders", "count": 2, "assignments": None}]
    assert not await alice("CreatePartitions", topics=more, validate_only=True)
    assert await alice("CreatePartitions", topics=more) == "add partitions orders 2"
    assert await alice("AlterConfigs", **CONFIGS) == "change configs orders Topic:orders retention.ms=5 "
    assert await alice("IncrementalAlterConfigs", **CONFIGS) == "change configs orders Topic:orders retention.ms=5 "
    secret = {"name": "my.plugin.password", "value": "canary", "config_operation": 0}
    brokers = {"resources": [{"resource_type": 4, "resource_name": "", "configs": [secret]}], "validate_only": False}
    assert "canary" not in await alice("IncrementalAlterConfigs", **brokers)
    before = [{"name": "orders", "partitions": [{"partition_index": 0, "offset": 0}]}]
    assert await alice("DeleteRecords", topics=before) == "delete messages orders orders:0=0"
    monkeypatch.setattr("redbroker.broker.state.erasures.WAIT_S", 30)
    erasure = {"topic": "auto", "request_id": "1", "keys": [{"key": b"ann"}]}
    assert not await alice("EraseKey", **erasure, dry_run=True)
    assert await alice("EraseKey", **erasure, dry_run=False) == "erase key auto 0 0 0 0"

    assert "add ACL" in await alice("CreateAcls", creations=[ACL])
    assert "remove ACL" in await alice("DeleteAcls", filters=[ACL_FILTER])
    assert "set quota to 5" in await alice("AlterClientQuotas", entries=[QUOTA], validate_only=False)
    assert "set password bob" in await alice("AlterUserScramCredentials", deletions=[], upsertions=[PASSWORD])

    shop = TransactionalProducer(engine)
    orders = engine.topics.get("orders")
    assert orders
    await shop.begin()
    await shop.write(orders)
    marker = {
        "producer_id": shop.producer.id,
        "producer_epoch": shop.producer.epoch,
        "transaction_result": False,
        "topics": [{"name": "orders", "partition_indexes": [0]}],
        "coordinator_epoch": 0,
    }
    assert await alice("WriteTxnMarkers", markers=[marker]) == f"abort transaction {shop.producer.id} orders:0"
    number = (await shop.state()).number
    assert await alice("AbortTransaction", transactional_id="shop", transaction=number) == "abort transaction shop"
    assert not await alice("AbortTransaction", transactional_id="shop", transaction=number)
    assert not await alice("MarkResent", topic="orders", holder="h")
    letters = [{"partition": 0, "offset": 0}]
    assert await alice("MarkResent", topic="orders", holder="h", letters=letters) == "resend dead letters orders 1 0:0"
    dismissal = await alice("MarkDismissed", topic="orders", holder="h", letters=letters)
    assert dismissal == "dismiss dead letters orders 1 0:0"

    await engine.groups.share_heartbeat("jobs", ShareHeartbeat("m", 0, topics=("orders",)))
    await engine.groups.share_heartbeat("jobs", ShareHeartbeat("m", -1))
    starts = [{"topic_name": "orders", "partitions": [{"partition_index": 1, "start_offset": 0}]}]
    assert await alice("AlterShareGroupOffsets", group_id="jobs", topics=starts) == "move offsets jobs 1 orders:1=0"
    topics = [{"topic_name": "orders"}]
    assert await alice("DeleteShareGroupOffsets", group_id="jobs", topics=topics) == "delete offsets jobs orders"
    calls = [{"call": "create", "queue": "orders", "arguments": b'{"priorities": false}'}]
    assert await alice("CallQueues", calls=calls) == "create queue orders"
    await engine.groups.share_heartbeat("orders", ShareHeartbeat("m", 0, topics=("orders",)))
    topic = engine.topics.all()["orders"]
    job_id = new_id()
    await engine.delayed.add(
        topic, 0, "orders", build_batch([Record(0, 1, None, b"job", [])]), due_ms=1 << 42, id=new_id(), unique="u"
    )
    calls = [{"call": "cancel_unique", "queue": "orders", "topic_id": topic.id, "arguments": b'{"unique": "u"}'}]
    assert await alice("CallQueues", calls=calls) == "cancel job orders u"
    assert not await alice("CallQueues", calls=calls), "it is cancelled already"
    await engine.part(JobParts).results.note(job_id, queue="orders")
    arguments = {"number": 0, "id": job_id, "offset": -1, "unique": "", "keep_ms": 1_000}
    calls = [{"call": "cancel", "queue": "orders", "arguments": orjson.dumps(arguments)}]
    assert await alice("CallQueues", calls=calls) == f"cancel job orders {job_id}"
    assert await alice("ChangeQueue", queue="orders", change="pause", job="") == "pause queue orders"
    assert not await alice("ChangeQueue", queue="orders", change="pause", job=""), "it is paused already"
    assert not await alice("ChangeQueue", queue="orders", change="shuffle", job="", fails=True)
    assert await alice("DeleteGroups", groups_names=["jobs", "missing"], fails=True) == "delete group jobs"
    gone = [{"name": "orders", "topic_id": NULL_UUID}]
    assert await alice("DeleteTopics", topics=gone) == "delete topic orders"

    may_change = {
        api.name
        for api in APIS.values()
        if {right.operation for right in (api.request_permission, *api.resource_permissions) if right} & CHANGING
    }
    assert may_change - CHANGE_NOTHING - {"OffsetDelete"} <= alice.logged


async def test_a_group_that_others_change_has_a_line(alice: Alice) -> None:
    topic = await alice.worker.topic("orders")
    offsets = [{"topic_id": topic.id, "partitions": [{"partition_index": 0, "committed_offset": 0}]}]
    commit = {"group_id": "billing", "generation_id_or_member_epoch": -1, "topics": offsets}
    assert await alice("OffsetCommit", **commit) == "move offsets billing orders:0=0", "the group is new"
    assert not await alice("OffsetCommit", **commit), "a consumer that assigns its partitions itself"
    offsets[0]["partitions"][0]["committed_offset"] = 5
    assert not await alice("OffsetCommit", **commit | {"topics": offsets * 2}), "some clients repeat a partition"
    offsets[0]["partitions"][0]["committed_offset"] = 0
    assert await alice("OffsetCommit", **commit) == "move offsets billing orders:0=0", "no consumer moves back"
    member = {"group_id": "billing", "subscribed_topic_names": ["orders"], "rebalance_timeout_ms": 1_000}
    assert not await alice("ConsumerGroupHeartbeat", **member, member_id="m", instance_id="till-1", topic_partitions=[])
    removed = [{"member_id": "", "group_instance_id": "till-1"}]
    assert await alice("LeaveGroup", group_id="billing", members=removed) == "remove member billing till-1"
    assert await alice("OffsetCommit", **commit) == "move offsets billing orders:0=0"
    await alice("OffsetCommit", **commit | {"group_id": "invoices"})
    assert await alice("StoreRename", group_id="billing", new_group_id="invoices") == "store rename billing invoices"
    deleted = [{"name": "orders", "partitions": [{"partition_index": 0}]}]
    assert await alice("OffsetDelete", group_id="billing", topics=deleted) == "delete offsets billing orders:0"
    await alice.worker.topic("fees")
    succession = {"group_id": "bills", "former_group_id": "invoices", "topic": "fees", "process_id": "p", "host": "h"}
    assert await alice("ContinueGroup", **succession) == "store rename invoices bills", "also without offsets"
    assert not await alice("ContinueGroup", **succession), "a renewal"
    assert not await alice("ContinueGroup", **succession, release=True)
