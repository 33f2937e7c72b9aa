"""Each error code that Apache Kafka returns for a while, in each request: the caller gets its result all the same.

The codes are those after which the Java client repeats that request. One that means "wrong broker" lasts until the
client has looked the right one up.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any

import pytest

from redbroker import Admin, Connection, Consumer, Producer, RedBroker, TopicPartition
from redbroker.admin.remote.on_kafka import OnKafka
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.client.remote.brokers import Brokers
from redbroker.client.remote.channel import ApiOrName, _build_message, load_api
from redbroker.client.remote.connection import BrokerConnection
from redbroker.client.remote.target import Address
from redbroker.features.jobs.apis import CALL_QUEUES, LOCK_JOBS
from redbroker.features.jobs.app.stores import create_queue_store
from tests.support.reading import values
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

FIRST = TopicPartition("orders", 0)
LOST = "NETWORK_EXCEPTION"  # the connection breaks
WRONG_LEADER = (LOST, "NOT_LEADER_OR_FOLLOWER", "LEADER_NOT_AVAILABLE", "KAFKA_STORAGE_ERROR", "REPLICA_NOT_AVAILABLE")
WRONG_LEADER += ("UNKNOWN_TOPIC_OR_PARTITION", "REQUEST_TIMED_OUT")
WRONG_EPOCH = ("FENCED_LEADER_EPOCH", "UNKNOWN_LEADER_EPOCH")
WRONG_COORDINATOR = (LOST, "NOT_COORDINATOR", "COORDINATOR_NOT_AVAILABLE", "REQUEST_TIMED_OUT")
LOADING = ("COORDINATOR_LOAD_IN_PROGRESS",)
ENDING = (*LOADING, "CONCURRENT_TRANSACTIONS")


class Faults:
    """Rejects each request of an API with one code: until the API `look_up` was asked, or else twice."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.count = 0
        self.asked: list[tuple[ApiOrName, Address]] = []
        self._api = ""
        ask = BrokerConnection.ask

        async def ask_or_fail(connection: BrokerConnection, name: ApiOrName, limit_s: float, fields: Any) -> Any:
            self.asked.append((name, connection._address))
            if self._should_reject(name):
                await asyncio.sleep(0.001)
                return self._reject(name, fields)
            return await ask(connection, name, limit_s, fields)

        monkeypatch.setattr(BrokerConnection, "ask", ask_or_fail)

    def begin(self, api: ApiOrName, code: str, look_up: str | None = None) -> None:
        self._api = api
        self._code = ErrorCode[code]
        self._look_up = look_up
        self._rejections = 0
        self._is_cured = False

    def end(self) -> None:
        self._api = ""

    def _should_reject(self, name: ApiOrName) -> bool:
        if not self._api:
            return False
        if name == self._look_up and self._rejections:
            self._is_cured = True
        if name != self._api:
            return False
        if self._is_cured or (self._look_up is None and self._rejections == 2):
            # Requests that are sent together all pass. The next one meets the fault again.
            asyncio.get_running_loop().call_later(0.001, self._repeat)
            return False
        self._rejections += 1
        self.count += 1
        return True

    def _repeat(self) -> None:
        self._rejections = 0
        self._is_cured = False

    def _reject(self, name: ApiOrName, fields: Mapping[str, Any]) -> Any:
        error = KafkaError(self._code)
        if self._code.name == LOST:
            raise error
        api = load_api(name)
        assert api.error_response is not None
        response = api.error_response(_build_message(api.request, fields), error, api.high)
        replace_codes(response, api.response, self._code)  # a worker has its own codes for some errors
        return response


def replace_codes(message: Any, struct: Any, code: ErrorCode) -> None:
    """Replace each error code in a response that is not 0."""
    if getattr(message, "error_code", 0):
        message.error_code = code
    for field in struct.fields:
        items = getattr(message, field.name)
        if field.struct and isinstance(items, list):
            for item in items:
                replace_codes(item, field.struct, code)


@pytest.fixture
def faults(monkeypatch: pytest.MonkeyPatch) -> Faults:
    return Faults(monkeypatch)


@pytest.fixture
async def connection(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Connection]:
    redirect(monkeypatch, valkey, None)
    async with Connection(valkey.url) as connection, Producer(connection) as producer:
        await connection.engine.topics.ensure("orders", 1)
        await producer.send("orders", b"first")
        yield connection


async def read_committed(connection: Connection) -> list[bytes]:
    """Return all records, or hang if a transaction is open."""
    async with Producer(connection) as producer:
        await producer.send("orders", b"last")
    records = []
    async with asyncio.timeout(30), Consumer("orders", storage=connection, auto_offset_reset="earliest") as consumer:
        while b"last" not in records:
            records += await values(consumer, 1)
    return records[1:-1]


# --- what users do -------------------------------------------------------------------------------------------------


async def send_and_read(connection: Connection) -> None:
    async with Producer(connection) as producer:
        for value in (b"1", b"2"):
            await producer.send("orders", value)
    assert await read_committed(connection) == [b"1", b"2"]


async def look_up_offsets(connection: Connection) -> None:
    async with Consumer(storage=connection) as consumer:
        assert await consumer.end_offsets(FIRST) == {FIRST: 1}
        assert await consumer.offsets_for_times({FIRST: 0}) == {FIRST: 0}


async def find_end_of_epoch(connection: Connection) -> None:
    async with Consumer(storage=connection) as consumer:
        assert await consumer.commits.find_truncation_offset(FIRST, leader_epoch=1) == 1


async def trim(connection: Connection) -> None:
    topic = connection.engine.topics.all()["orders"]
    [start_offset] = await connection.engine.log.trim([(topic, 0, 1)])
    assert value_or_raise(start_offset) == 1


async def commit_and_leave(connection: Connection) -> None:
    async with Consumer("orders", storage=connection, group_id="billing", auto_offset_reset="earliest") as consumer:
        assert await values(consumer, 1) == [b"first"]
        await consumer.commit()
        assert (await consumer.committed(FIRST))[FIRST].offset == 1
    async with Admin(connection) as admin:
        assert not (await admin.describe_group("billing")).members


async def commit_and_abort(connection: Connection) -> None:
    async with Producer(connection) as producer:
        async with producer.transaction() as transaction:
            transaction.send("orders", b"committed")
        with pytest.raises(ZeroDivisionError):
            async with producer.transaction() as transaction:
                await transaction.send("orders", b"aborted")
                await asyncio.sleep(0.01)  # so that the abort meets the fault again
                raise ZeroDivisionError
        assert await read_committed(connection) == [b"committed"]


async def handle_exactly_once(connection: Connection) -> None:
    app = RedBroker(connection)

    @app.topic("requests", value=bytes, partitions=1).subscribe(group="billing", to="orders", exactly_once=True)
    async def copy(value: bytes) -> bytes:
        return value

    async with app:
        await app.send("requests", b"1")
        await until(lambda: app.health()["subscriptions"][0]["handled"], 60)
    assert await read_committed(connection) == [b"1"]


async def run_a_job(connection: Connection) -> None:
    app = RedBroker(connection)
    mails = app.queue("mails", value=str, partitions=1)
    done = []

    @mails.worker()
    async def mail(text: str) -> None:
        done.append(text)

    async with app:
        await mails.send("hello")
        await until(lambda: done, 60)
    assert done == ["hello"]
    async with Admin(connection) as admin:
        assert not (await admin.describe_group("mails")).members


async def change_a_group_on_kafka(connection: Connection) -> None:
    cluster = OnKafka(connection.engine, ADMIN_EXTENSIONS)
    await cluster.reload_topics()
    await cluster.move_offsets("billing", {FIRST: 1}, {}, share=False)
    assert (await connection.engine.offsets.fetch("billing"))[FIRST].offset == 1
    assert await cluster.delete_groups(["billing"]) == [None]


Program = Callable[[Connection], Awaitable[None]]
Row = tuple[Program, str, tuple[str, ...], str | None]
"""A program, an API that it uses, codes, and the API that the client must ask before they end."""
ROWS: list[Row] = [
    (send_and_read, "produce", (*WRONG_LEADER, "UNKNOWN_TOPIC_ID"), "metadata"),
    (send_and_read, "produce", ("NOT_ENOUGH_REPLICAS", "NOT_ENOUGH_REPLICAS_AFTER_APPEND", "CORRUPT_MESSAGE"), None),
    (send_and_read, "produce", ("OUT_OF_ORDER_SEQUENCE_NUMBER", "UNKNOWN_PRODUCER_ID"), None),
    (send_and_read, "fetch", (*WRONG_LEADER, *WRONG_EPOCH, "UNKNOWN_TOPIC_ID", "INCONSISTENT_TOPIC_ID"), "metadata"),
    (send_and_read, "fetch", ("UNKNOWN_SERVER_ERROR", "OFFSET_NOT_AVAILABLE"), None),
    (look_up_offsets, "list_offsets", (*WRONG_LEADER, *WRONG_EPOCH, "OFFSET_NOT_AVAILABLE"), "metadata"),
    (find_end_of_epoch, "offset_for_leader_epoch", (*WRONG_LEADER, *WRONG_EPOCH), "metadata"),
    (trim, "delete_records", WRONG_LEADER, "metadata"),
    (commit_and_leave, "find_coordinator", (LOST, "COORDINATOR_NOT_AVAILABLE", *LOADING), None),
    (commit_and_leave, "consumer_group_heartbeat", WRONG_COORDINATOR, "find_coordinator"),
    (commit_and_leave, "consumer_group_heartbeat", LOADING, None),
    (commit_and_leave, "offset_commit", WRONG_COORDINATOR, "find_coordinator"),
    (commit_and_leave, "offset_commit", (*LOADING, "UNKNOWN_TOPIC_OR_PARTITION"), None),
    (commit_and_leave, "offset_fetch", WRONG_COORDINATOR, "find_coordinator"),
    (commit_and_leave, "offset_fetch", LOADING, None),
    (commit_and_abort, "init_producer_id", (LOST, *ENDING), None),
    (commit_and_abort, "produce", (*ENDING, "NOT_ENOUGH_REPLICAS", "NOT_COORDINATOR"), None),
    (commit_and_abort, "end_txn", WRONG_COORDINATOR, "find_coordinator"),
    (commit_and_abort, "end_txn", ENDING, None),
    (handle_exactly_once, "txn_offset_commit", WRONG_COORDINATOR, "find_coordinator"),
    (handle_exactly_once, "txn_offset_commit", (*ENDING, "UNKNOWN_TOPIC_OR_PARTITION"), None),
    (handle_exactly_once, "create_topics", (LOST, "NOT_CONTROLLER", "THROTTLING_QUOTA_EXCEEDED"), None),
    (run_a_job, "share_group_heartbeat", WRONG_COORDINATOR, "find_coordinator"),
    (run_a_job, "share_group_heartbeat", LOADING, None),
    (run_a_job, LOCK_JOBS, (LOST, "NOT_LEADER_OR_FOLLOWER"), None),
    (change_a_group_on_kafka, "offset_commit", ("NOT_COORDINATOR", "COORDINATOR_NOT_AVAILABLE"), "find_coordinator"),
    (change_a_group_on_kafka, "delete_groups", ("NOT_COORDINATOR", "COORDINATOR_NOT_AVAILABLE"), "find_coordinator"),
    (change_a_group_on_kafka, "delete_groups", LOADING, None),
]
CASES = [(program, api, code, look_up) for program, api, codes, look_up in ROWS for code in codes]


@pytest.mark.parametrize(("program", "api", "code", "look_up"), CASES)
async def test_a_temporary_error_does_not_reach_the_caller(
    connection: Connection, faults: Faults, program: Program, api: ApiOrName, code: str, look_up: str | None
) -> None:
    faults.begin(api, code, look_up)
    await program(connection)
    assert faults.count


@pytest.mark.parametrize(
    ("program", "api", "code"),
    [
        (send_and_read, "produce", "TOPIC_AUTHORIZATION_FAILED"),
        (send_and_read, "produce", "UNKNOWN_SERVER_ERROR"),
        (trim, "delete_records", "POLICY_VIOLATION"),
        (commit_and_leave, "consumer_group_heartbeat", "GROUP_MAX_SIZE_REACHED"),
        (commit_and_abort, "init_producer_id", "TRANSACTIONAL_ID_AUTHORIZATION_FAILED"),
    ],
)
async def test_a_lasting_error_reaches_the_caller(
    connection: Connection, faults: Faults, program: Program, api: ApiOrName, code: str
) -> None:
    faults.begin(api, code)
    with pytest.raises(KafkaError, match=code):
        await program(connection)


async def test_a_batch_that_the_broker_calls_a_duplicate_is_stored(connection: Connection, faults: Faults) -> None:
    async with Producer(connection) as producer:
        faults.begin("produce", "DUPLICATE_SEQUENCE_NUMBER")
        assert (await producer.send("orders", b"1")).offset == -1


async def test_a_commit_outlasts_the_failover_of_its_coordinator(connection: Connection, faults: Faults) -> None:
    async with Consumer(storage=connection, group_id="billing", enable_auto_commit=False) as consumer:
        faults.begin("offset_commit", LOST, look_up="nothing")
        asyncio.get_running_loop().call_later(20, faults.end)
        await consumer.commit({FIRST: 1})


async def test_a_lookup_in_a_deleted_topic_ends_at_once(connection: Connection, faults: Faults) -> None:
    topic = connection.engine.topics.all()["orders"]
    await connection.engine.topics.delete("orders")
    began_s = asyncio.get_running_loop().time()
    [result] = await connection.engine.log.trim([(topic, 0, 1)])
    assert result.code is ErrorCode.UNKNOWN_TOPIC_ID
    assert asyncio.get_running_loop().time() - began_s < 1


async def test_a_queue_joins_again_if_its_group_was_deleted(connection: Connection, faults: Faults) -> None:
    app = RedBroker(connection)
    app.queue("mails", value=str).worker(lambda text: None)
    async with app:
        await asyncio.sleep(1)
        faults.begin("share_group_heartbeat", "GROUP_ID_NOT_FOUND")
        faults._rejections = 1  # only once: for a member that joins, it means another type of group
        await until(lambda: faults.count, 60)
        faults.end()
        faults.asked.clear()
        await until(lambda: any(name == "share_group_heartbeat" for name, _ in faults.asked), 0.9)


async def test_another_broker_is_asked_if_one_keeps_naming_the_wrong_leader(
    connection: Connection, faults: Faults
) -> None:
    brokers = connection.engine.brokers
    other = Address("127.0.0.1", 1)  # the loopback serves any address
    brokers._addresses.append(other)
    brokers.uses_one_broker = False
    faults.begin("produce", "NOT_LEADER_OR_FOLLOWER", look_up="nothing")
    async with Producer(connection) as producer:
        delivery = producer.send_nowait("orders", b"1")
        await until(lambda: ("metadata", other) in faults.asked, 60)
        faults.end()
        await delivery


async def test_a_broker_that_has_missed_an_election_does_not_bring_back_the_old_leader(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    topics = connection.engine.topics
    topic = topics.all()["orders"]
    await topics.refresh()
    leader = topics.get_leader(topic, 0)
    assert topics.get_leader_epoch(topic, 0) == 1
    load_metadata = connection.engine.brokers.load_metadata

    async def load_outdated(**fields: Any) -> Any:
        response = await load_metadata(**fields)
        response.topics[0].partitions[0].leader_epoch = 0
        response.topics[0].partitions[0].leader_id = 77
        return response

    monkeypatch.setattr(Brokers, "are_workers", False)
    monkeypatch.setattr(connection.engine.brokers, "load_metadata", load_outdated)
    await topics.refresh()
    assert topics.get_leader(topic, 0) == leader


@pytest.mark.parametrize("api", [LOCK_JOBS, CALL_QUEUES], ids=lambda api: api.name)
async def test_jobs_go_to_another_worker_if_theirs_cannot_reach_redis(
    connection: Connection, faults: Faults, api: ApiOrName
) -> None:
    calls = create_queue_store(connection.engine, "mails", 1).calls
    brokers = connection.engine.brokers
    brokers.uses_one_broker = False
    brokers.nodes = {1: Address("127.0.0.1", 1), 2: Address("127.0.0.1", 2)}
    faults.begin(api, "NOT_LEADER_OR_FOLLOWER")
    for _ in range(2):
        with pytest.raises(KafkaError):
            await calls.send_request(api)
    assert len({address for name, address in faults.asked if name == api}) == 2
