"""Every API requires the permissions that it declares, in every version, with Kafka's error codes."""

import asyncio
import re
import time
from collections.abc import Collection
from copy import copy
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import (
    APIS,
    Api,
    add_partitions_to_txn,
    create_topics,
    delete_topics,
    describe_cluster,
    describe_configs,
    fetch,
    find_coordinator,
    init_producer_id,
    list_groups,
    metadata,
    offset_commit,
    share_fetch,
)
from redbroker.broker.api import consumer_group_heartbeat as heartbeat
from redbroker.broker.authorizer import (
    CLUSTER_NAME,
    REMEMBERED_MAX,
    AclAuthorizer,
    Authorizer,
    Operation,
    Permission,
    ResourceType,
)
from redbroker.broker.dispatch import read_request, respond
from redbroker.broker.requests.config_resources import AUTHORIZER
from redbroker.broker.server import Server
from redbroker.broker.session import Session
from redbroker.cli.wiring import BROKER_EXTENSIONS, load_apis
from redbroker.engine.log.log import Append
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.engine.rules.streams_groups.heartbeat import StreamsHeartbeat
from redbroker.engine.rules.streams_groups.topology import Subtopology, Topology
from redbroker.security.acls import AclBinding, PatternType, PermissionType
from redbroker.security.permissions import ERRORS
from redbroker.settings.config import Settings
from tests.support.memberships import Membership, joined
from tests.support.raw import RawEngine
from tests.support.repetitions import in_long
from tests.support.requests import TOPIC_FIELDS, VALUES, error_codes, filled
from tests.support.signs import still_waits
from tests.support.worker import DirectWorker, a_batch, only, request_frame

pytestmark = pytest.mark.slow

load_apis()

OPEN = {"ApiVersions", "DescribeCluster", "SaslAuthenticate", "SaslHandshake"}
"""Every client may use these."""
FILTERED = {"ListGroups", "ListTransactions"}
"""These omit resources instead of returning an error."""
VALIDATED_FIRST = {"Fetch", "FindCoordinator"}
"""These reject wrong session ids and unknown types of keys before they look at a right, as Kafka does."""


class Denying(Authorizer):
    """Denies some permissions to every client."""

    def __init__(self, denied: Collection[Permission]) -> None:
        self.denied = denied

    def allows(self, session: Session, right: Permission, name: str) -> bool:
        return right not in self.denied


@pytest.fixture
async def secured(worker: DirectWorker) -> DirectWorker:
    """The same worker with ACLs, and a connection of the super user."""
    settings = worker.engine.settings.model_copy(update={"acls": True, "super_users": ("User:admin",)})
    secured = DirectWorker(worker.engine, settings)
    secured.session = Session("127.0.0.1", "User:admin")
    return secured


@pytest.fixture
async def values(worker: DirectWorker) -> dict[str, Any]:
    """An existing topic, a consumer group that reads it, a share group `jobs` and a streams group `counts`."""
    topic = await worker.topic("orders")
    joined = await worker.send(
        heartbeat.API,
        1,
        group_id="readers",
        member_id="m",
        subscribed_topic_names=["orders"],
        rebalance_timeout_ms=1_000,
        topic_partitions=[],
    )
    assert joined.error_code == ErrorCode.NONE
    await worker.engine.groups.share_heartbeat("jobs", ShareHeartbeat("m", 0, topics=("orders",)))
    topology = Topology(0, (Subtopology("0", ("orders",)),))
    await worker.engine.groups.streams_heartbeat("counts", StreamsHeartbeat("m", 0, topology=topology))
    worker.broker.share_sessions.begin("readers", "readers", worker.connection)
    return VALUES | {"topic": "orders", "id": topic.id, "group": "readers"}


def test_every_api_declares_a_right_or_is_open() -> None:
    assert {api.name for api in APIS.values() if not api.request_permission and not api.resource_permissions} == OPEN


async def test_a_user_without_acls_learns_nothing_in_any_version(secured: DirectWorker, values: dict[str, Any]) -> None:
    secured.session = Session("127.0.0.1", "User:mallory")
    for api in APIS.values():
        if api.name not in OPEN:
            await assert_reveals_nothing(api, secured, values)


async def assert_reveals_nothing(api: Api, secured: DirectWorker, values: dict[str, Any]) -> None:
    """The response is the same whether a topic or group exists, and whether the other values are right or wrong."""
    filtered = api.name in FILTERED
    for version in range(api.low, api.high + 1):
        between_brokers = api.name == "AddPartitionsToTxn" and version >= add_partitions_to_txn.BATCHED_SINCE
        first = (
            Permission.CLUSTER_ACTION_CLUSTER
            if between_brokers
            else api.request_permission or api.resource_permissions[0]
        )
        for number in (None, -7, 101):
            responses = []
            for names in ({}, {"topic": "absent", "group": "missing"}):
                request = filled(api.request, version, values | names, number)
                response = await secured.send(api, version, **request)
                text = re.sub("0x[0-9a-f]+", "", repr(response))  # addresses of buffers
                responses.append(text.replace("absent", "orders").replace("missing", "readers"))
            assert responses[0] == responses[1], f"{api.name} v{version} with {number}"
            if filtered or (api.name == "DescribeLogDirs" and version < 3):
                assert not set(error_codes(response))
                assert "readers" not in responses[0]
                assert "orders" not in responses[0]
            elif number is None:
                assert set(error_codes(response)) == {first.error_code}, f"{api.name} v{version}"
            elif api.name not in VALIDATED_FIRST:
                assert set(error_codes(response)) <= set(ERRORS.values()), f"{api.name} v{version} with {number}"


async def test_the_right_for_a_request_applies_to_what_it_names_or_to_the_cluster(
    worker: DirectWorker, values: dict[str, Any]
) -> None:
    names = []

    class Recording(Authorizer):
        def allows(self, session: Session, right: Permission, name: str) -> bool:
            names.append(name)
            return False

    worker.broker.authorizer = Recording()
    for api in APIS.values():
        if api.request_permission:
            names.clear()
            await worker.send(api, api.high, **filled(api.request, api.high, values))
            is_for_cluster = api.request_permission.resource_type is ResourceType.CLUSTER
            assert names == [CLUSTER_NAME if is_for_cluster else "readers"], api.name


OTHER_PERMISSIONS = [
    (api, right)
    for api in APIS.values()
    for right in api.resource_permissions[not api.request_permission :]
    if (api.name, right) != ("DescribeTransactions", Permission.DESCRIBE_TOPIC)  # omits topics instead
    and (api.name, right) != ("StreamsGroupHeartbeat", Permission.CREATE_TOPIC)  # has a status instead
    and api.name not in ("StoreServiceReport", "StoreDeclarations")  # omit topics and groups instead
]
VERSIONS = {("AddPartitionsToTxn", Permission.WRITE_TOPIC): add_partitions_to_txn.BATCHED_SINCE - 1}
"""Versions that require the right, if the newest one does not."""
REQUESTS: dict[tuple[str, Permission], dict[str, Any]] = {
    ("Metadata", Permission.CREATE_TOPIC): {"topic": "new"},
    ("CreateTopics", Permission.DESCRIBE_CONFIGS_TOPIC): {
        "topic": "new",
        "assignments": [],
        "configs": [],
        "num_partitions": -1,
        "replication_factor": -1,
    },
    ("FindCoordinator", Permission.DESCRIBE_TRANSACTIONAL_ID): {"key_type": 1},
    ("Report", Permission.DESCRIBE_CONFIGS_TOPIC): {"report": "topic.configs"},
    ("Report", Permission.DESCRIBE_GROUP): {"report": "group.lag"},
    ("Report", Permission.DESCRIBE_TRANSACTIONAL_ID): {"report": "transaction.snapshot"},
    ("Report", Permission.READ_TOPIC): {"report": "queue.jobs"},
    ("ChangeQueue", Permission.ALTER_CONFIGS_GROUP): {"change": "pause"},
    ("CallQueues", Permission.WRITE_TOPIC): {"call": "add"},
    **{
        ("CallQueues", right): {"call": "create", "queue": "orders"}
        for right in (Permission.DESCRIBE_TOPIC, Permission.DESCRIBE_CONFIGS_GROUP, Permission.ALTER_CONFIGS_GROUP)
    },
    ("ShareGroupDescribe", Permission.DESCRIBE_TOPIC): {"group": "jobs"},
    ("StreamsGroupDescribe", Permission.DESCRIBE_TOPIC): {"group": "counts"},
    ("ShareFetch", Permission.READ_TOPIC): {"acknowledgement_batches": [], "max_records": 1, "max_bytes": 1},
    ("ShareAcknowledge", Permission.READ_TOPIC): {"share_session_epoch": 1},
    ("WaitForRequests", Permission.READ_GROUP): {"address": ""},
    ("InitProducerId", Permission.WRITE_TRANSACTIONAL_ID): {"transactional_id": "payments"},
    ("ProduceDelayed", Permission.WRITE_TRANSACTIONAL_ID): {"transactional_id": "payments"},
    ("Produce", Permission.WRITE_TRANSACTIONAL_ID): {
        "transactional_id": "payments",
        "records": a_batch(producer_id=7, producer_epoch=0, base_sequence=0, transactional=True),
    },
    **{
        (name, right): {"resource_type": 32 if right.resource_type.name == "GROUP" else 4, "resource_name": ""}
        for name in ("DescribeConfigs", "AlterConfigs", "IncrementalAlterConfigs")
        for right in Permission
    },
}
"""Fields that a request needs, so that the API requires the right."""


@pytest.mark.parametrize(("api", "right"), OTHER_PERMISSIONS, ids=lambda each: each.name)
async def test_a_client_without_one_of_several_permissions_is_rejected(
    api: Api,
    right: Permission,
    worker: DirectWorker,
    values: dict[str, Any],
) -> None:
    worker.broker.authorizer = Denying({right, Permission.CREATE_CLUSTER, Permission.ALTER_CLUSTER})
    version = VERSIONS.get((api.name, right), api.high)
    request = filled(api.request, version, values | REQUESTS.get((api.name, right), {}))
    assert set(error_codes(await worker.send(api, version, **request))) == {right.error_code}


async def test_without_a_right_to_create_no_topic_is_created(worker: DirectWorker) -> None:
    worker.broker.authorizer = Denying({Permission.CREATE_TOPIC, Permission.CREATE_CLUSTER})
    for api in (metadata.API, create_topics.API):
        await worker.send(api, api.high, **filled(api.request, api.high, VALUES | {"topic": "new", "group": ""}))
    assert not worker.engine.topics.all()


async def test_the_cluster_right_to_create_is_enough(worker: DirectWorker) -> None:
    worker.broker.authorizer = Denying({Permission.CREATE_TOPIC})
    wanted = metadata.API.request.struct("topics")(name="new")
    assert only(await worker.send(metadata.API, 12, topics=[wanted]), "topics").error_code == ErrorCode.NONE


async def test_hidden_configs_of_a_new_topic_are_no_error_in_the_metrics(worker: DirectWorker) -> None:
    worker.broker.authorizer = Denying({Permission.DESCRIBE_CONFIGS_TOPIC})
    wanted = create_topics.API.request.struct("topics")(name="new", num_partitions=1, replication_factor=1)
    response = await worker.send(create_topics.API, 7, topics=[wanted], timeout_ms=1_000)
    assert only(response, "topics").topic_config_error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    assert worker.broker.metrics.requests["CreateTopics"].by_error == {ErrorCode.NONE: 1}


@pytest.mark.parametrize(("key_type", "needed"), [(0, "read --group"), (1, "write --transactional-id")])
async def test_a_coordinator_is_denied_with_the_right_that_the_next_request_needs(
    worker: DirectWorker, key_type: int, needed: str
) -> None:
    worker.broker.authorizer = Denying(Permission)
    response = await worker.send(find_coordinator.API, 6, key_type=key_type, coordinator_keys=["billing"])
    assert only(response, "coordinators").error_message.endswith(f"-o {needed} billing")


async def test_all_topics_are_those_that_the_client_may_describe(worker: DirectWorker) -> None:
    await worker.topic("orders")
    worker.broker.authorizer = Denying({Permission.DESCRIBE_TOPIC})
    assert not (await worker.send(metadata.API, 12, topics=None)).topics


async def test_a_client_that_may_write_to_a_topic_may_be_idempotent(worker: DirectWorker) -> None:
    worker.broker.authorizer = Denying({Permission.IDEMPOTENT_WRITE_CLUSTER})
    assert (await worker.send(init_producer_id.API, 5, transactional_id=None)).producer_id > 0


async def test_authorized_operations_are_those_that_the_client_may_do(worker: DirectWorker) -> None:
    async def operations() -> int:
        flags = {"include_cluster_authorized_operations": True}
        return int((await worker.send(describe_cluster.API, 2, **flags)).cluster_authorized_operations)

    assert await operations() == 8096  # as in Kafka without an authorizer
    worker.broker.authorizer = Denying({Permission.ALTER_CLUSTER})
    assert await operations() == 8096 - (1 << 7)
    worker.broker.authorizer = Denying({Permission.DESCRIBE_CLUSTER})
    assert await operations() == 0


# --- with ACLs ------------------------------------------------------------------------------------------------------


def an_acl(
    kind: ResourceType, name: str, operation: Operation, permission: PermissionType = PermissionType.ALLOW
) -> str:
    """Return a stored ACL of the user alice."""
    return AclBinding(kind, PatternType.LITERAL, name, "User:alice", "*", operation, permission).pack()


async def test_an_acl_has_an_effect_at_once_and_until_it_is_removed(secured: DirectWorker) -> None:
    await secured.topic("orders")
    wanted = metadata.API.request.struct("topics")(name="orders")
    secured.session = Session("127.0.0.1", "User:alice")

    async def error() -> int:
        return int(only(await secured.send(metadata.API, 12, topics=[wanted]), "topics").error_code)

    allowing = an_acl(ResourceType.TOPIC, "orders", Operation.READ)
    denying = an_acl(ResourceType.TOPIC, "*", Operation.DESCRIBE, PermissionType.DENY)
    change = secured.engine.security.change
    assert await error() == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    await change(acls={allowing: ""})
    assert await error() == ErrorCode.NONE
    await change(acls={denying: ""})
    assert await error() == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    await change(acls={denying: None})
    assert await error() == ErrorCode.NONE
    await change(acls={allowing: None})
    assert await error() == ErrorCode.TOPIC_AUTHORIZATION_FAILED


async def test_a_fetch_that_waits_loses_its_right(secured: DirectWorker) -> None:
    topic = await secured.topic("orders")
    right = an_acl(ResourceType.TOPIC, "orders", Operation.READ)
    await secured.engine.security.change(acls={right: ""})
    Topic = fetch.API.request.struct("topics")
    Partition = fetch.API.request.struct("topics.partitions")
    wanted = Topic(topic="orders", partitions=[Partition(partition=0, partition_max_bytes=1_000)])
    secured.session = Session("127.0.0.1", "User:alice")
    waiting = asyncio.create_task(secured.send(fetch.API, 4, max_wait_ms=10_000, min_bytes=1, topics=[wanted]))
    assert await still_waits(waiting, secured.engine.notifications)
    await secured.engine.security.change(acls={right: None})
    assert not waiting.done()
    await secured.engine.log.append([Append.of(topic, 0, memoryview(a_batch()))], acks=1, timeout_ms=5_000)
    result = only(await waiting, "responses", "partitions")
    assert (result.error_code, bytes(result.records or b"")) == (ErrorCode.TOPIC_AUTHORIZATION_FAILED, b"")


async def test_a_client_without_a_right_cannot_repeat_its_requests_at_once(secured: DirectWorker) -> None:
    """Many clients do, for example aiokafka and kafka-python: up to 600 requests per second."""
    topic = await secured.topic("orders")
    await secured.engine.groups.share_heartbeat("g", ShareHeartbeat("m", 0, topics=("orders",)))
    await secured.engine.security.change(acls={an_acl(ResourceType.GROUP, "g", Operation.READ): ""})
    secured.session = Session("127.0.0.1", "User:alice")
    began_s = time.monotonic()
    for api, version, fields in (
        (fetch.API, 4, {"min_bytes": 1}),
        (share_fetch.API, 2, {"group_id": "g", "member_id": "m", "max_records": 9}),
    ):
        Topic = api.request.struct("topics")
        Partition = api.request.struct("topics.partitions")
        name = {"topic_id": topic.id} if api is share_fetch.API else {"topic": "orders"}
        wanted = [Topic(**name, partitions=[Partition(0)])]
        response = await secured.send(api, version, max_wait_ms=200, max_bytes=1_000, topics=wanted, **fields)
        assert only(response, "responses", "partitions").error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    assert time.monotonic() - began_s >= 0.4
    Topic, Partition = (offset_commit.API.request.struct(f"topics{path}") for path in ("", ".partitions"))
    for group in ("g", "other"):
        fields = {"group_id": group, "topics": [Topic(name="orders", partitions=[Partition(0)])]}
        request = read_request(request_frame(offset_commit.API, 8, 1, **fields), feature_apis={})
        await respond(request, secured.broker, secured.session)
        assert request.throttle_ms > 0


@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.parametrize("kind", [ResourceType.TOPIC, ResourceType.GROUP])
async def test_a_member_of_a_share_group_loses_its_right_and_its_records(
    secured: DirectWorker, kind: ResourceType, waits: bool
) -> None:
    """Others get the records at once, although the member had locked them for 30 seconds."""
    topic = await secured.topic("jobs")
    reads = an_acl(ResourceType.TOPIC, "jobs", Operation.READ), an_acl(ResourceType.GROUP, "g", Operation.READ)
    await secured.engine.security.change(acls=dict.fromkeys(reads, ""))
    await secured.engine.topics.configs.change_group("g", {"share.auto.offset.reset": "earliest"})
    await secured.engine.groups.share_heartbeat("g", ShareHeartbeat("m", 0, topics=("jobs",)))
    Topic = share_fetch.API.request.struct("topics")
    Partition = share_fetch.API.request.struct("topics.partitions")

    async def put() -> None:
        await secured.engine.log.append([Append.of(topic, 0, memoryview(a_batch()))], acks=1, timeout_ms=5_000)

    async def fetched(user: str, epoch: int, max_wait_ms: int) -> Any:
        secured.session = Session("127.0.0.1", f"User:{user}")
        return await secured.send(
            share_fetch.API,
            2,
            group_id="g",
            member_id=user,
            share_session_epoch=epoch,
            max_wait_ms=max_wait_ms,
            max_records=9,
            max_bytes=1_000,
            topics=[] if epoch else [Topic(topic.id, [Partition(0, [])])],
        )

    await put()
    assert len(only(await fetched("alice", 0, 10_000), "responses", "partitions").acquired_records) == 1
    waiting = asyncio.create_task(fetched("alice", 1, 10_000)) if waits else None
    assert waiting is None or await still_waits(waiting, secured.engine.notifications)
    await secured.engine.security.change(acls={reads[kind is ResourceType.GROUP]: None})
    assert waiting is None or not waiting.done()
    await put()
    rejected = await (waiting or fetched("alice", 1, 0))
    if kind is ResourceType.GROUP:
        assert (rejected.error_code, rejected.responses) == (ErrorCode.GROUP_AUTHORIZATION_FAILED, [])
    else:
        result = only(rejected, "responses", "partitions")
        assert (result.error_code, result.acquired_records) == (ErrorCode.TOPIC_AUTHORIZATION_FAILED, [])
    acquired: list[Any] = []
    for epoch in range(2):  # the new record may come before the released one
        if len(acquired) < 2:
            acquired += only(await fetched("admin", epoch, 10_000), "responses", "partitions").acquired_records
    assert sorted((each.first_offset, each.delivery_count) for each in acquired) == [(0, 2), (1, 1)]


@pytest.mark.parametrize("request_name", ["JoinGroup", "SyncGroup"])
async def test_a_member_that_waits_loses_its_right_and_leaves_the_group(
    secured: DirectWorker, worker: DirectWorker, request_name: str
) -> None:
    """Otherwise, the others would wait until its session has ended."""
    right = an_acl(ResourceType.GROUP, "group", Operation.READ)
    await secured.engine.security.change(acls={right: ""})
    secured.session = Session("127.0.0.1", "User:alice")
    other = await joined(worker)
    alice = Membership(secured, "group")
    waiting = asyncio.create_task(alice.join())
    await other.receives(ErrorCode.REBALANCE_IN_PROGRESS)
    if request_name == "SyncGroup":
        await asyncio.gather(other.join(), waiting)
        assert other.join_response.leader == other.id
        waiting = asyncio.create_task(alice.sync())
        assert await still_waits(waiting, secured.engine.notifications)
    await secured.engine.security.change(acls={right: None})
    assert not waiting.done()
    await asyncio.wait_for(other.settle(), 5)
    response = await waiting
    assert response.error_code == ErrorCode.GROUP_AUTHORIZATION_FAILED
    if request_name == "JoinGroup":
        assert not response.members
    group = await worker.engine.groups.get("group")
    assert group is not None and set(group.members) == {other.id}


async def test_the_cluster_right_to_delete_is_enough(secured: DirectWorker) -> None:
    await secured.topic("orders")
    await secured.engine.security.change(acls={an_acl(ResourceType.CLUSTER, CLUSTER_NAME, Operation.DELETE): ""})
    secured.session = Session("127.0.0.1", "User:alice")
    deleted = await secured.send(delete_topics.API, 5, topic_names=["orders", "absent"])
    assert [each.error_code for each in deleted.responses] == [0, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION]


async def test_the_id_of_a_topic_does_not_lead_to_its_name(secured: DirectWorker) -> None:
    wanted = delete_topics.API.request.struct("topics")(topic_id=(await secured.topic("secret")).id)
    secured.session = Session("127.0.0.1", "User:mallory")
    result = only(await secured.send(delete_topics.API, 6, topics=[wanted]), "responses")
    assert result.error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED
    assert "secret" not in repr(result)


async def test_malformed_acls_have_no_effect_on_others(secured: DirectWorker) -> None:
    await secured.topic("orders")
    change = secured.engine.security.change
    right = an_acl(ResourceType.TOPIC, "orders", Operation.ALL)
    await change(acls={"5": "", "[1]": "", right: ""})
    secured.session = Session("127.0.0.1", "User:alice")
    assert len((await secured.send(metadata.API, 12, topics=None)).topics) == 1
    await change(acls={right: None})
    assert not (await secured.send(metadata.API, 12, topics=None)).topics


async def test_a_pattern_matches_only_topics_that_the_user_may_describe(secured: DirectWorker) -> None:
    topics = {name: await secured.topic(name) for name in ("orders", "payments", "secret")}
    group, orders, payments = (
        an_acl(ResourceType.GROUP, "g", Operation.READ),
        *(an_acl(ResourceType.TOPIC, name, Operation.READ) for name in ("orders", "payments")),
    )
    await secured.engine.security.change(acls={group: "", orders: ""})
    secured.session = Session("127.0.0.1", "User:alice")
    joining = {"subscribed_topic_regex": ".*", "rebalance_timeout_ms": 60_000, "topic_partitions": []}

    async def assigned(epoch: int, **fields: Any) -> tuple[int, list[Any]]:
        response = await secured.send(heartbeat.API, 1, group_id="g", member_id="m", member_epoch=epoch, **fields)
        assert response.error_code == 0, response.error_message
        return response.member_epoch, [each.topic_id for each in response.assignment.topic_partitions]

    epoch, ids = await assigned(0, **joining)
    assert ids == [topics["orders"].id]
    await secured.engine.security.change(acls={payments: ""})
    epoch, ids = await assigned(epoch)
    assert set(ids) == {topics["orders"].id, topics["payments"].id}


async def test_a_user_that_may_describe_a_topic_learns_that_there_is_none(secured: DirectWorker) -> None:
    await secured.topic("orders")
    await secured.engine.security.change(acls={an_acl(ResourceType.TOPIC, "*", Operation.DESCRIBE): ""})
    secured.session = Session("127.0.0.1", "User:alice")
    deleted = await secured.send(delete_topics.API, 5, topic_names=["orders", "absent"])
    assert [each.error_code for each in deleted.responses] == [
        ErrorCode.TOPIC_AUTHORIZATION_FAILED,
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ]


async def test_questions_about_operations_and_lists_are_not_in_the_audit_log(
    secured: DirectWorker, caplog: pytest.LogCaptureFixture
) -> None:
    await secured.topic("orders")
    await secured.engine.security.change(acls={an_acl(ResourceType.TOPIC, "orders", Operation.DESCRIBE): ""})
    secured.session = Session("127.0.0.1", "User:alice")
    described = await secured.send(
        metadata.API,
        10,
        topics=None,
        include_topic_authorized_operations=True,
        include_cluster_authorized_operations=True,
    )
    assert described.cluster_authorized_operations == 0
    assert only(described, "topics").topic_authorized_operations == 1 << Operation.DESCRIBE
    await secured.send(list_groups.API, 4)
    assert "redbroker.audit" not in {record.name for record in caplog.records}
    await secured.send(delete_topics.API, 5, topic_names=["orders"])
    assert "redbroker.audit" in {record.name for record in caplog.records}


def test_acls_are_on_if_clients_log_in() -> None:
    def authorizer(**settings: Any) -> type[Authorizer]:
        server = Server(RawEngine(), Settings(**settings), BROKER_EXTENSIONS)  # type: ignore[arg-type]
        return type(server.broker.authorizer)

    login = ("public=sasl_plaintext://127.0.0.1:0",)
    assert authorizer() is Authorizer
    assert authorizer(acls=True) is AclAuthorizer
    assert authorizer(listeners=login) is AclAuthorizer
    assert authorizer(listeners=login, acls=False) is Authorizer


async def test_what_is_remembered_is_bounded(secured: DirectWorker) -> None:
    authorizer = secured.broker.authorizer
    assert isinstance(authorizer, AclAuthorizer)
    for number in range(REMEMBERED_MAX + 10):
        assert authorizer.allows(secured.session, Permission.READ_TOPIC, str(number))
        assert not authorizer.allows(Session("::1", "User:mallory"), Permission.READ_TOPIC, str(number))
    assert len(authorizer._allowed) <= REMEMBERED_MAX


async def test_tools_find_out_whether_there_are_acls(worker: DirectWorker, secured: DirectWorker) -> None:
    node_id = str(worker.engine.workers.node_id)
    wanted = describe_configs.API.request.struct("resources")(4, node_id, ["authorizer.class.name"])
    for each, value in ((worker, ""), (secured, AUTHORIZER)):
        response = await each.send(describe_configs.API, 4, resources=[wanted])
        assert only(response, "results", "configs").value == value


def test_super_users_are_names_or_principals() -> None:
    users = Settings(super_users="alice; User:bob;CN=ops,O=Acme").super_users  # type: ignore[arg-type]
    assert users == ("User:alice", "User:bob", "User:CN=ops,O=Acme")


@pytest.mark.parametrize(
    "name",
    [
        "DescribeGroups",
        "FindCoordinator",
        "IncrementalAlterConfigs",
        *in_long(
            "AlterConfigs",
            "ConsumerGroupDescribe",
            "DeleteGroups",
            "DescribeTopicPartitions",
            "DescribeTransactions",
            "ElectLeaders",
            "ShareGroupDescribe",
        ),
    ],
)
async def test_others_continue_during_a_request_with_many_denied_names(
    name: str, secured: DirectWorker, values: dict[str, Any]
) -> None:
    api = next(each for each in APIS.values() if each.name == name)
    request = filled(api.request, api.high, values)
    field, [item] = next((key, value) for key, value in request.items() if isinstance(value, list) and len(value) == 1)
    variable = next((each for each in TOPIC_FIELDS if hasattr(item, each)), "")
    names = [f"{number:020}" for number in range(5_000)]  # long, so that the request is large
    request[field] = [name if isinstance(item, str) else copy(item) for name in names]
    for name, each in zip(names, request[field], strict=True):
        if variable:
            setattr(each, variable, name)
    secured.session = Session("127.0.0.1", "User:mallory")
    sending = asyncio.create_task(secured.send(api, api.high, **request))
    turns = 0
    while not sending.done():
        turns += 1
        await asyncio.sleep(0)
    assert turns > 3
    assert set(error_codes(sending.result())) <= set(ERRORS.values())


async def test_a_request_with_many_denied_names_costs_little(secured: DirectWorker) -> None:
    """Each denial takes a few microseconds, so that one request cannot block the others."""
    secured.session = Session("127.0.0.1", "User:mallory")
    wanted = [metadata.API.request.struct("topics")(name=f"{number}") for number in range(20_000)]
    began_s = time.process_time()
    response = await secured.send(metadata.API, 8, topics=wanted)
    assert time.process_time() - began_s < 2
    assert {topic.error_code for topic in response.topics} == {ErrorCode.TOPIC_AUTHORIZATION_FAILED}
