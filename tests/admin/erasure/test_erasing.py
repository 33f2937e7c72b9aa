"""An erasure removes a key with all its copies, and nothing else. The referee reads what Redis stores."""

import asyncio
import itertools
import logging
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from redbroker import Admin, Connection, Consumer, Context, Producer, RedBroker, Retry, TopicPartition
from redbroker.admin.dead_letters.letters import find_dead_letter_topics
from redbroker.admin.erasure import erasing, readers
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.dead_letters import load_open_dead_letters
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import erase_key
from redbroker.client.remote.channel import Channel
from redbroker.engine.erasure.selection import erase_from_batch
from redbroker.engine.log.offset_ranges import take_resend_lease
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.reports.key_reports import KeyReport, ReportedKey, encode_key_report
from redbroker.settings.config import Settings
from tests.client.conftest import connection as connection
from tests.support.command import as_json_in_process
from tests.support.erasure import find_in_bucket, find_in_redis, read_stored, without
from tests.support.kafka_port import serving
from tests.support.servers import Server, free_port
from tests.support.tiered import LOCAL_NOTHING, copy, tiered_engine
from tests.support.waiting import until

pytestmark = pytest.mark.slow

KEY = b"annabel-lee"
ADDRESS = b"Seaside-Kingdom-7"


def build_failure(origin: str, group: str = "billing") -> list[tuple[str, bytes]]:
    fields = {"attempt": "3", "origin": f"{origin}/0/0/1700000000000", "group": group, "cause": "ValueError: no"}
    return [(f"redbroker-{name}", value.encode()) for name, value in fields.items()]


async def send(url: str, topic: str, key: bytes, headers: Any = (), *, count: int = 1, partition: int = 0) -> None:
    """Send each record in a batch of its own."""
    async with Producer(url) as producer:
        for _ in range(count):
            await producer.send(topic, b"value", key=key, headers=headers, partition=partition)


def list_keys(valkey: Server, topic: str) -> list[bytes | None]:
    logs = sorted(read_stored(valkey).items())
    return [record.key for (name, _), log in logs if name == topic for record in log.records]


async def test_the_report_of_a_group_that_has_forgotten_the_topic_goes_too(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(readers, "RENEWED_MS", -1)  # no member runs
    engine = connection.engine
    for topic in ("orders", "payments"):
        await send(valkey.url, topic, b"other")
    async with Consumer("payments", group_id="billing", auto_offset_reset="earliest", storage=connection) as consumer:
        await anext(aiter(consumer))
    for topic, key in (("orders", KEY.decode()), ("payments", "other")):
        waiting = ReportedKey(topic, 0, 0, key, 1, 1, f"ValueError: {key}", 1, False, "ValueError", 1, None)
        report = encode_key_report(KeyReport(1, None, [waiting]))
        await engine.activity.store("billing", "outages", {f"{topic}-member keys": report})
    async with Admin(connection) as admin:
        await admin.erase_key("orders", KEY)
    assert list(await engine.activity.read("billing", "outages")) == ["payments-member keys"]


@pytest.mark.parametrize("scheme", ["redis", "kafka"])
async def test_nothing_of_a_person_is_left_while_traffic_goes_on(
    valkey: Server, connection: Connection, caplog: pytest.LogCaptureFixture, scheme: str
) -> None:
    port = free_port()
    url = valkey.url if scheme == "redis" else f"kafka://127.0.0.1:{port}"
    app = RedBroker(url)
    orders = app.topic("orders", key=str, value=str, partitions=2)
    billed = []

    @orders.subscribe(group="billing")
    async def bill(address: str, ctx: Context) -> None:
        if address == ADDRESS.decode():
            raise ValueError(f"{ctx.key} does not live in {address}")
        billed.append(address)

    @orders.subscribe(group="mailing", retry=Retry(attempts=1))
    async def mail(address: str) -> None:
        assert address != ADDRESS.decode(), address

    async def keep_sending() -> None:
        for number in itertools.count():
            await orders.send(f"later {number}", key=f"other {number}")
            sent.append(f"later {number}")
            await asyncio.sleep(0.02)

    sent = [f"street {number}" * 20 for number in range(20)]
    engine = connection.engine
    async with serving(engine, Settings(storage_url=valkey.url, port=port)), app, Admin(url) as admin:
        async with Producer(url, compression_type="zstd", linger_ms=200) as producer:
            records = [(f"bob {number}".encode(), street.encode()) for number, street in enumerate(sent)]
            records.insert(10, (KEY, ADDRESS))
            await asyncio.gather(*(producer.send("orders", value, key=key, partition=1) for key, value in records))
        await orders.send(ADDRESS.decode(), key=KEY.decode(), delay="1h")
        await until(lambda: list_keys(valkey, "mailing.dlq") and len(billed) == 20)
        await until(lambda: KEY in b"".join(valkey.command("HVALS", "rb:{g:billing}:activity_outages")))
        await until(lambda: _has_no_lag(admin, "mailing"))
        before = read_stored(valkey)
        assert find_in_redis(valkey, KEY, ADDRESS) == [KEY, ADDRESS]

        caplog.clear()
        traffic = asyncio.create_task(keep_sending())
        preview = await admin.erase_key("orders", KEY.decode(), dry_run=True)
        assert (preview.records, preview.retries, preview.dead_letters, preview.delayed_events) == (1, 0, 1, 1)
        assert preview.unhandled == {"billing": 1}
        assert await admin.erase_key("orders", KEY.decode()) == preview
        traffic.cancel()
        await until(lambda: set(billed) >= set(sent) and _has_no_lag(admin, "billing"))

        await until(lambda: not find_in_redis(valkey, KEY, ADDRESS))  # a busy machine delays the handler's report
        after = read_stored(valkey)
        for partition, log in without(before, lambda _, record: record.key == KEY).items():
            assert [record for record in after[partition].records if record.offset < log.end] == log.records
        assert len(billed) == len(set(billed))
        await orders.send("a new address", key=KEY.decode())
        await until(lambda: "a new address" in billed)
        await until(lambda: _has_no_problem(valkey), timeout_s=60)  # on a busy machine, the worker misses heartbeats
        warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
        assert [line for line in warnings if "does not live in" not in line] == []  # the attempts before the erasure


async def test_an_older_worker_gets_a_clear_refusal(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = Channel.ask

    def ask_without_api(channel: Channel, *arguments: Any, **fields: Any) -> Any:
        channel.versions = {key: version for key, version in channel.versions.items() if key != erase_key.API.key}
        return ask(channel, *arguments, **fields)

    monkeypatch.setattr(Channel, "ask", ask_without_api)
    port = free_port()
    await send(valkey.url, "orders", KEY)
    worker = serving(connection.engine, Settings(storage_url=valkey.url, port=port))
    async with worker, Admin(f"kafka://127.0.0.1:{port}") as admin:
        with pytest.raises(KafkaError, match="too old to erase a key\\. Fix: update all workers"):
            await admin.erase_key("orders", KEY)


@pytest.mark.parametrize("scheme", ["redis", "kafka"])
async def test_it_reaches_the_bucket_of_a_topic_and_of_its_dead_letters(
    valkey: Server, tmp_path: Path, scheme: str
) -> None:
    port = free_port()
    url = valkey.url if scheme == "redis" else f"kafka://127.0.0.1:{port}"
    async with tiered_engine(valkey.url, tmp_path / "bucket", port=port) as engine:
        for name, headers in (("orders", []), ("billing.dlq", build_failure("orders"))):
            topic = await engine.topics.create(name, configs=LOCAL_NOTHING)
            for key in (KEY, b"bob"):
                await send(valkey.url, name, key, headers)

            async def is_only_in_bucket(topic: Topic = topic) -> bool:
                await copy(engine, topic)
                return not list_keys(valkey, topic.name)

            await until(is_only_in_bucket)
        assert find_in_bucket(tmp_path, KEY) == [KEY]
        async with serving(engine, Settings(storage_url=valkey.url, port=port)), Admin(url) as admin:
            preview = await admin.erase_key("orders", KEY, dry_run=True)
            assert (preview.records, preview.dead_letters) == (1, 1)
            assert await admin.erase_key("orders", KEY) == preview
        assert find_in_bucket(tmp_path, KEY, b"bob") == [b"bob"]
        assert find_in_redis(valkey, KEY) == []


async def _has_no_problem(valkey: Server) -> bool:
    return not (await as_json_in_process(valkey.url, "doctor"))["problems"]


async def _has_no_lag(admin: Admin, group: str) -> bool:
    return (await admin.describe_group(group)).lag_records == 0


@pytest.mark.virtual_time
async def test_only_the_copies_from_this_topic_go(valkey: Server) -> None:
    retry_headers = [*build_failure("orders"), ("redbroker-due-ms", b"1")]
    share_headers = [(f"__dlq.errors.{name}", value) for name, value in [("topic", b"orders"), ("group", b"pool")]]
    async with Admin(valkey.url) as admin:
        await admin.create_topic("orders", 3)
        for partition in range(3):
            await send(valkey.url, "orders", KEY, partition=partition)
        for topic in ("orders.gone.retry-2", "billing.orders.0123456789abcdef.retry-1"):
            await send(valkey.url, topic, KEY, retry_headers)
        await send(valkey.url, "parked", KEY, build_failure("orders"))
        await send(valkey.url, "parked", KEY, build_failure("orders2"))
        await send(valkey.url, "parked", b"bob", build_failure("orders"))
        await send(valkey.url, "pool.dlq", KEY, share_headers)
        await send(valkey.url, "pool.dlq", KEY)
        await send(valkey.url, "invoices", KEY)
        before = read_stored(valkey)
        preview = await admin.erase_key("orders", KEY, dry_run=True)
        assert read_stored(valkey) == before
        assert (preview.records, preview.retries, preview.dead_letters) == (3, 2, 2)
        assert await admin.erase_key("orders", KEY) == preview
        assert (await admin.erase_key("orders", KEY)).total == 0

    def is_erased(topic: str, record: Any) -> bool:
        is_copy = any(value.partition(b"/")[0] == b"orders" for _, value in record.headers)
        return record.key == KEY and (topic == "orders" or is_copy)

    assert read_stored(valkey) == without(before, is_erased)


@pytest.mark.virtual_time
@pytest.mark.parametrize("partition", [0, 1])
async def test_the_dead_letters_of_others_are_still_found(
    valkey: Server, connection: Connection, partition: int
) -> None:
    async def count_open() -> int:
        return sum(row["open"] for row in await load_open_dead_letters(connection.engine, ReportRequest()))

    async with Admin(valkey.url) as admin:
        await admin.create_topic("orders", 1)
        await admin.create_topic("parked", 2)
        await send(valkey.url, "parked", b"bob", build_failure("orders"))
        await asyncio.sleep(1)
        await send(valkey.url, "parked", KEY, build_failure("orders"), count=20, partition=partition)
        assert await count_open() == 21
        assert (await admin.erase_key("orders", KEY)).dead_letters == 20
        assert await count_open() == 1
        [topic] = await find_dead_letter_topics(OverRedis(connection.engine, ADMIN_EXTENSIONS))
        assert topic.name == "parked"
        assert (await admin.erase_key("orders", "bob")).dead_letters == 1
        assert await count_open() == 0


@pytest.mark.virtual_time
async def test_what_a_running_resend_sends_is_erased_too(valkey: Server, connection: Connection) -> None:
    engine = connection.engine
    await send(valkey.url, "orders", b"bob")
    await send(valkey.url, "billing.dlq", KEY, build_failure("orders"))
    partition = engine.log.partitions.get(await engine.topics.find("billing.dlq"), 0)
    await take_resend_lease(engine.storage, partition, "resend", 15_000)
    async with Admin(valkey.url) as admin:
        erasure = asyncio.create_task(admin.erase_key("orders", KEY))
        await asyncio.sleep(10)
        await send(valkey.url, "orders", KEY)
        await take_resend_lease(engine.storage, partition, "resend", 0)
        assert (await erasure).total == 2
    assert list_keys(valkey, "orders") == [b"bob"]


@pytest.mark.virtual_time
async def test_a_dead_letter_of_a_call_that_was_running_is_erased_too(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=str, partitions=1)
    has_begun = asyncio.Event()

    @orders.subscribe(group="billing", retry=Retry(attempts=1))
    async def bill(address: str) -> None:
        has_begun.set()
        await asyncio.sleep(2)
        raise ValueError(address)

    async with app, Admin(valkey.url) as admin:
        await orders.send(ADDRESS.decode(), key=KEY.decode())
        await has_begun.wait()
        assert (await admin.erase_key("orders", KEY)).dead_letters == 1
    assert list_keys(valkey, "billing.dlq") == []


@pytest.mark.virtual_time
@pytest.mark.parametrize("step", ["erase_records", "load_readers", "remove_old_reports"])
async def test_a_repetition_finishes_an_interrupted_erasure(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=str, partitions=1)

    @orders.subscribe(group="billing")
    async def bill(address: str) -> None:
        raise ValueError(address)

    async def crash(*_: object) -> None:
        raise RuntimeError("killed")

    async with app, Admin(valkey.url) as admin:
        await orders.send(ADDRESS.decode(), key=KEY.decode())
        await send(valkey.url, "mailing.dlq", KEY, build_failure("orders"))
        await asyncio.sleep(30)
        with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="killed"):
            patch.setattr(erasing, step, crash)
            await admin.erase_key("orders", KEY)
        await admin.erase_key("orders", KEY)
        assert app.health()["subscriptions"][0]["in_flight"] == 0
    assert list_keys(valkey, "orders") == list_keys(valkey, "mailing.dlq") == []


@pytest.mark.virtual_time
async def test_a_key_that_keeps_arriving_is_no_success(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=int, partitions=1)

    @orders.subscribe(group="echo")
    async def echo(number: int) -> None:
        await asyncio.sleep(0.5)
        if number == 0:
            await orders.send(0, key="clock")
            await orders.send(1, key="ann")

    async with app, Admin(valkey.url) as admin:
        await orders.send(0, key="clock")
        with pytest.raises(KafkaError, match="keep arriving in orders"):
            await admin.erase_key("orders", "ann")


@dataclass
class Customer:
    shop: str
    number: int


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("key", "other_key"),
    [(42, 420), (UUID(int=0xAB), UUID(int=2)), (Customer("a", 1), Customer("a", 2)), (b"\xff\0", b"\xff"), (0, 1)],
)
async def test_a_key_is_passed_as_it_was_sent(valkey: Server, key: Any, other_key: Any) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=type(key), value=str)
    async with app, Admin(valkey.url) as admin:
        await orders.send("one", key=key)
        await orders.send("two", key=other_key)
        assert (await admin.erase_key("orders", key)).records == 1
    assert [record.value for log in read_stored(valkey).values() for record in log.records] == [b"two"]


@pytest.mark.virtual_time
async def test_the_dead_letters_of_a_stream_go_and_it_reads_on(valkey: Server) -> None:
    app = RedBroker(valkey.url, application_id="totals")
    app.stream("orders", key=str, value=int, partitions=1, dlq="parked").map(lambda number: 6 // number).to("shares")
    async with app, Admin(valkey.url) as admin:
        await app.send("orders", 0, key="ann")
        await until(lambda: list_keys(valkey, "parked"))
        assert (await admin.erase_key("orders", "ann")).dead_letters == 1
        await app.send("orders", 2, key="bob")
        await until(lambda: list_keys(valkey, "shares") == [b"bob"])
    assert list_keys(valkey, "parked") == []


@pytest.mark.virtual_time
async def test_it_names_copies_and_refuses_what_it_cannot_erase(valkey: Server) -> None:
    app = RedBroker(valkey.url, application_id="totals")
    orders = app.topic("orders", key=str, value=str, partitions=1)
    app.topic("invoices", key=str, value=str)
    app.queue("mails", value=str).worker(_do_nothing)
    app.stream("orders", key=str, value=str).group_by(lambda street: street, name="by-street").count(store="counts").to(
        "counts"
    )

    @orders.subscribe(group="billing", to="invoices", retry=Retry(attempts=2, keep_order=False))
    async def bill(address: str) -> str:
        return address

    async with app, Admin(valkey.url) as admin:
        await orders.send("street", key="ann")
        await asyncio.sleep(40)
        remaining = "\n".join((await admin.erase_key("orders", "ann", dry_run=True)).remaining)
        assert "stream applications: totals." in remaining
        assert "invoices" in remaining
        assert "outbox" not in remaining
        internal_topic = next(name for name in await admin.list_topics() if name.startswith("totals"))
        for name in ("mails", "orders.billing.retry-1", internal_topic):
            with pytest.raises(KafkaError, match="Fix: ") as refusal:
                await admin.erase_key(name, "ann")
            assert refusal.value.code is ErrorCode.POLICY_VIOLATION
        for key in (None, "", b""):
            with pytest.raises(ValueError, match="is empty"):
                await admin.erase_key("orders", key)


async def _do_nothing(job: str) -> None: ...


def make_reader(url: str, service: str, source: str, target: str) -> RedBroker:
    """Return a service that declares all topics, as with a shared module, and sends only to `target`."""
    app = RedBroker(url, service_name=service)
    topics = {name: app.topic(name, key=str, value=str) for name in ("orders", "tickets", "stock", "reorders")}

    @topics[source].subscribe(group=service)
    async def pass_on(value: str, ctx: Context) -> None:
        await topics[target].send(value, key=ctx.key)

    return app


@pytest.mark.virtual_time
async def test_it_names_where_readers_have_sent_before_their_restart(valkey: Server) -> None:
    async def list_targets() -> list[str]:
        async with Admin(valkey.url) as admin:
            erasure = await admin.erase_key("orders", "ann", dry_run=True)
        return [sentence for sentence in erasure.remaining if "readers of" in sentence]

    expected = ["The topics to which the readers of orders send: tickets. Erase the key there, too."]
    kitchen = make_reader(valkey.url, "kitchen", "orders", "tickets")
    async with kitchen, make_reader(valkey.url, "store", "stock", "reorders"):
        await send(valkey.url, "orders", b"ann")
        await send(valkey.url, "stock", b"ann")
        await asyncio.sleep(5)
    assert list_keys(valkey, "tickets") == list_keys(valkey, "reorders") == [b"ann"]
    async with make_reader(valkey.url, "kitchen", "orders", "tickets"):
        await asyncio.sleep(5)
        assert await list_targets() == expected
    assert await list_targets() == expected


@pytest.mark.virtual_time
async def test_it_lists_the_topics_in_which_it_has_searched_for_dead_letters(valkey: Server) -> None:
    async with Admin(valkey.url) as admin:
        await admin.create_topic("of-pool", 1, configs={"errors.deadletterqueue.group.enable": "true"})
        await send(valkey.url, "orders", KEY)
        for topic in ("of-pool", "mixed"):
            await send(valkey.url, topic, KEY, build_failure("orders"))
            await send(valkey.url, topic, b"bob")
        erasure = await admin.erase_key("orders", KEY)
        assert erasure.dead_letters == 1
        assert any(sentence.endswith("Searched: of-pool.") for sentence in erasure.remaining)
        assert (await admin.erase_key("mixed", KEY)).records == 1
    assert list_keys(valkey, "of-pool") == list_keys(valkey, "mixed") == [b"bob"]


@pytest.mark.virtual_time
async def test_handled_records_are_read_twice(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    base_offsets = []

    def note(batch: bytes, base_offset: int, *arguments: Any) -> Any:
        base_offsets.append(base_offset)
        return erase_from_batch(batch, base_offset, *arguments)

    monkeypatch.setattr("redbroker.engine.erasure.records.erase_from_batch", note)
    async with Admin(valkey.url) as admin:
        await admin.create_topic("orders", 1)
        await send(valkey.url, "orders", KEY, count=3)
        await admin.seek("billing", {TopicPartition("orders", 0): 2})
        assert (await admin.erase_key("orders", KEY)).unhandled == {"billing": 1}
    assert sorted(base_offsets) == [0, 0, 1, 1, 2, 2, 2]
