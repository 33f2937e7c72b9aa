"""The cases of a time line that the drawn services do not reach: other kinds of groups, permissions and limits."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from redbroker import Connection, Consumer, Job, Producer, RedBroker, Retry
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.remote.through_port import ThroughPort
from redbroker.admin.reports import catalog, delayed_search
from redbroker.admin.trace import copy_reader
from redbroker.admin.trace.evidence import HIDDEN_FAILURES, NO_MEMBERS
from redbroker.admin.trace.lines import Timeline
from redbroker.admin.trace.query import Query
from redbroker.admin.trace.search import Budget, open_search
from redbroker.admin.trace.timeline import HIDDEN_TOPICS_NOTE, build_timeline
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.engine.groups.offsets import Commit
from redbroker.features.jobs.admin import queues
from redbroker.settings.config import Settings
from tests.admin.trace.tracing import trace
from tests.support.secure_servers import PASSWORDS
from tests.support.servers import Server
from tests.support.teams import running_teams
from tests.support.waiting import until

pytestmark = pytest.mark.slow

virtual_time = pytest.mark.virtual_time


def list_states(timeline: Timeline) -> list[dict[str, str]]:
    return [{outcome.group: outcome.state for outcome in line.outcomes} for line in timeline.lines]


def build_shop(url: str, prefix: str = "", dlq: str = "orders.dlq") -> RedBroker:
    """Billing fails for the value `bad`, and stock never fails."""
    app = RedBroker(url)
    orders = app.topic(f"{prefix}orders", value=str, partitions=1)

    @orders.subscribe(group=f"{prefix}billing", dlq=dlq)
    async def bill(order: str) -> None:
        if order == "bad":
            raise ValueError("no card")

    @orders.subscribe(group=f"{prefix}stock")
    async def reserve(order: str) -> None: ...

    return app


@pytest.fixture
async def connection(valkey: Server) -> AsyncIterator[Connection]:
    """The order 7 is dead in billing and done in stock, and the shop has stopped."""
    async with build_shop(valkey.url) as app:
        await app.send("orders", "bad", key=b"7")
        await asyncio.sleep(5)
    async with Connection(valkey.url) as connection:
        yield connection


@virtual_time
async def test_a_dead_letter_is_found_although_the_search_has_not_seen_it(valkey: Server) -> None:
    shop = build_shop(valkey.url, dlq="failures")
    sender = RedBroker(valkey.url)
    async with sender.sending():
        await sender.send("orders", "bad", key=b"7")
        cluster = OverRedis(sender.connection.engine, ADMIN_EXTENSIONS)
        search = await open_search(cluster, Query("7"), may_read=cluster.is_readable)
        await search.step(Budget())
        async with shop:
            await asyncio.sleep(5)
        [line] = (await build_timeline(cluster, search, may_read=cluster.is_readable)).lines
    billing, stock = line.outcomes
    assert (billing.state, billing.error, billing.dead_letter.topic) == ("dead", "ValueError: no card", "failures")
    assert (stock.state, stock.can_rerun) == ("done", True)


@virtual_time
async def test_a_dead_letter_stands_for_its_deleted_original(connection: Connection) -> None:
    cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
    await cluster.delete_records(cluster.get_topics()["orders"], {0: 1})
    timeline = await trace(cluster, "7")
    assert list_states(timeline) == [{"billing": "dead"}]
    assert (timeline.lines[0].origin, timeline.lines[0].position) == (("orders", 0, 0), ("orders.dlq", 0, 0))


@virtual_time
async def test_deleted_dead_letters_are_noted(connection: Connection) -> None:
    cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
    await cluster.delete_records(cluster.get_topics()["orders.dlq"], {0: 1})
    [note] = (await trace(cluster, "7")).notes
    assert note.startswith("Old dead letters were deleted from orders.dlq.")


@virtual_time
async def test_a_corrected_record_has_its_own_line(connection: Connection) -> None:
    cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
    await resend(
        RedisSender(connection, ADMIN_EXTENSIONS, cluster.get_topics()["orders.dlq"]), Selection(corrected=b"good")
    )
    timeline = await trace(cluster, "7")
    assert list_states(timeline) == [{"billing": "resent", "stock": "done"}, {"billing": "waiting", "stock": "waiting"}]
    assert timeline.lines[1].outcomes[0].detail == NO_MEMBERS


@virtual_time
async def test_a_copy_that_was_resent_after_the_search_is_found(connection: Connection) -> None:
    cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
    search = await open_search(cluster, Query("7"), may_read=cluster.is_readable)
    await search.step(Budget())
    await resend(RedisSender(connection, ADMIN_EXTENSIONS, cluster.get_topics()["orders.dlq"]), Selection())
    timeline = await build_timeline(cluster, search, may_read=cluster.is_readable)
    assert list_states(timeline) == [{"billing": "waiting", "stock": "waiting"}]


@virtual_time
async def test_nothing_is_done_if_the_dead_letters_exceed_the_budget(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copy_reader, "BYTES_MAX", 0)
    timeline = await trace(OverRedis(connection.engine, ADMIN_EXTENSIONS), "7")
    assert list_states(timeline) == [{"billing": "dead", "stock": "unknown"}]
    assert "orders.dlq is too large" in timeline.lines[0].outcomes[1].detail


@virtual_time
async def test_a_large_dead_letter_topic_is_read_from_the_time_of_the_record(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Producer(connection) as producer:
        for _ in range(5):
            await producer.send("orders.dlq", bytes(range(256)) * 2_000, partition=0)
        await asyncio.sleep(2 * 3_600)
        await producer.send("orders", b"good", key=b"8")
    await connection.engine.offsets.commit("stock", [Commit("orders", 0, 2)])
    monkeypatch.setattr(copy_reader, "BYTES_MAX", 100)
    monkeypatch.setattr(copy_reader, "SMALL_LOG_BYTES", 100)
    assert list_states(await trace(OverRedis(connection.engine, ADMIN_EXTENSIONS), "8")) == [
        {"billing": "waiting", "stock": "done"}
    ]


@virtual_time
async def test_nothing_is_done_while_a_transaction_hides_dead_letters(connection: Connection) -> None:
    cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
    async with Producer(connection, transactional_id="slow") as producer, producer.transaction() as transaction:
        transaction.send("orders.dlq", b"later", partition=0)
        await asyncio.sleep(1)
        assert list_states(await trace(cluster, "7")) == [{"billing": "dead", "stock": "unknown"}]
    assert list_states(await trace(cluster, "7")) == [{"billing": "dead", "stock": "done"}]


@virtual_time
async def test_a_user_of_the_console_gets_nothing_of_an_unreadable_dead_letter(connection: Connection) -> None:
    timeline = await trace(OverRedis(connection.engine, ADMIN_EXTENSIONS), "7", may_read=lambda name: name == "orders")
    billing, _ = timeline.lines[0].outcomes
    assert (billing.state, billing.detail) == ("unknown", HIDDEN_FAILURES)
    assert timeline.notes == [HIDDEN_TOPICS_NOTE]
    assert "no card" not in repr(timeline)


@virtual_time
async def test_passed_on_headers_of_a_retry_make_no_retry(connection: Connection) -> None:
    headers = {"attempt": "1", "group": "billing", "origin": "orders/0/0/1", "due-ms": "5"}
    async with Producer(connection) as producer:
        await producer.send("mails", b"hi", key=b"9", headers={f"redbroker-{k}": v for k, v in headers.items()})
    [line] = (await trace(OverRedis(connection.engine, ADMIN_EXTENSIONS), "9")).lines
    assert (line.origin.topic, line.outcomes) == ("mails", ())


@virtual_time
async def test_copies_of_a_deleted_group_still_show_whatever_their_headers_say(connection: Connection) -> None:
    largest = "9" * 19
    headers = {"redbroker-attempt": "2", "redbroker-group": "gone"}
    async with Producer(connection) as producer:
        retry_headers = {"redbroker-origin": "orders/0/5/1", "redbroker-due-ms": "5"}
        await producer.send("orders.gone.retry-2", b"", key=b"9", headers=headers | retry_headers)
        forged_headers = {"redbroker-origin": f"orders/{largest}/{largest}/{largest}"}
        await producer.send("orders.dlq", b"", key=b"9", headers=headers | forged_headers)
    timeline = await trace(OverRedis(connection.engine, ADMIN_EXTENSIONS), "9")
    assert list_states(timeline) == [{"gone": "unknown"}, {"gone": "dead"}]
    assert timeline.lines[1].timestamp_ms == timeline.lines[1].record.timestamp


@virtual_time
async def test_a_plain_consumer_is_done_when_it_has_committed(connection: Connection) -> None:
    cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
    options = {"group_id": "audit", "auto_offset_reset": "earliest", "enable_auto_commit": False}
    async with Consumer("orders", storage=connection, **options) as consumer:
        await anext(aiter(consumer))
        assert list_states(await trace(cluster, "7"))[0]["audit"] == "waiting"
        await consumer.commit()
        assert list_states(await trace(cluster, "7"))[0]["audit"] == "done"


@virtual_time
async def test_a_stream_application_is_shown_like_a_group(valkey: Server) -> None:
    app = RedBroker(valkey.url, application_id="totals")
    numbers = app.topic("numbers", value=str, partitions=1)
    app.stream("numbers", dlq="numbers.dlq").map(lambda word: str(int(word))).to("checked")
    async with app:
        for word in ("1", "one"):
            await numbers.send(word, key=b"7")
        await asyncio.sleep(10)
        timeline = await trace(OverRedis(app.connection.engine, ADMIN_EXTENSIONS), "7")
    lines = [line for line in timeline.lines if line.origin.topic == "numbers"]
    assert list_states(Timeline(lines)) == [{"totals": "done"}, {"totals": "dead"}]
    assert not lines[0].outcomes[0].can_rerun
    assert lines[1].outcomes[0].repair == "resend to all"


@virtual_time
async def test_the_states_of_unfinished_and_cancelled_jobs(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    mails = app.queue("mails", value=str, retry=Retry(3, backoff_s=200), partitions=1)

    @mails.worker()
    async def deliver(mail: str, job: Job) -> None:
        if mail == "slow":
            await asyncio.sleep(20)
        else:
            raise ConnectionError("no server")

    async with app:
        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        for mail, unique in (("slow", None), ("failing", None), ("withdrawn", None), ("unique", "u")):
            await mails.send(mail, key="7", unique=unique)
            await asyncio.sleep(2)
        await mails.send("later", key="7", delay="1h")
        await queues.cancel_job(cluster, "mails", "mails:0:2")
        assert await mails.cancel("u")
        timeline = await trace(cluster, "7")
        states = [states["mails"] for states in list_states(timeline)]
        assert states == ["running", "retrying", "cancelled", "cancelled", "delayed"]
        [retrying] = timeline.lines[1].outcomes
        assert (retrying.attempts, retrying.error.startswith("ConnectionError: no server")) == (1, True)
        await queues.cancel_job(cluster, "mails", timeline.lines[4].job_id)
        await asyncio.sleep(300)
        states = [states["mails"] for states in list_states(await trace(cluster, "7"))]
        assert states == ["done", "retrying", "cancelled", "cancelled"]


@virtual_time
async def test_delayed_jobs_are_searched_in_pages_and_within_a_limit(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delayed_search, "RECORDS_AT_ONCE", 4)
    monkeypatch.setattr(delayed_search, "PAGE_BYTES", 200)
    app = RedBroker(valkey.url)
    mails = app.queue("mails", value=str, partitions=1)
    async with app.sending():
        for number in range(11):
            await mails.send(f"mail {number}", key="7" if number % 2 else "77", delay=100 + number)
        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        assert list_states(await trace(cluster, "7")) == [{"mails": "delayed"}] * 5
        monkeypatch.setattr(delayed_search, "SEARCHED_RECORDS_MAX", 5)
        timeline = await trace(cluster, "7")
        assert timeline.notes == [
            "Not all delayed jobs of mails were searched. `redbroker queue jobs mails --state delayed` "
            "lists all of them."
        ]
        assert not timeline.is_complete


@virtual_time
async def test_the_found_records_are_shown_although_their_states_cannot_be_loaded(connection: Connection) -> None:
    class BrokenCluster(OverRedis):
        async def load_report(self, *_: Any, **__: str) -> Any:
            raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "Redis is unreachable.")

    timeline = await trace(BrokenCluster(connection.engine, ADMIN_EXTENSIONS), "7")
    assert list_states(timeline) == [{}, {}]
    assert timeline.notes[0].endswith("cannot be loaded: Redis is unreachable.")
    assert not timeline.is_complete


@virtual_time
async def test_a_job_is_found_by_its_arguments_also_when_only_its_dead_letter_is_left(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    mails = app.queue("mails", value=str, partitions=1, retry=Retry(attempts=1))

    @mails.worker
    async def send_mail(text: str) -> None:
        raise ValueError("no address")

    async with app:
        await app.send("notes", "order 7")
        await mails.send("order 7")
        await mails.send("order 77")
        await mails.send("remind of order 7", delay=1_000)
        await asyncio.sleep(5)
        engine = app.connection.engine
        assert list_states(await trace(OverRedis(engine, ADMIN_EXTENSIONS), "7")) == [
            {"mails": "dead"},
            {"mails": "delayed"},
        ]
        await engine.log.trim([(engine.topics.all()["mails"], 0, 2)])
        assert list_states(await trace(OverRedis(engine, ADMIN_EXTENSIONS), "7")) == [
            {"mails": "dead"},
            {"mails": "delayed"},
        ]


@virtual_time
async def test_a_failed_report_gives_lines_without_states(connection: Connection) -> None:
    class FailingCluster(OverRedis):
        async def load_report(self, *_: Any, **__: str) -> Any:
            raise KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, "Redis is away.")

    timeline = await trace(FailingCluster(connection.engine, ADMIN_EXTENSIONS), "7")
    assert list_states(timeline) == [{}, {}]
    [note] = timeline.notes
    assert note.endswith("cannot be loaded: Redis is away.")


@virtual_time
@pytest.mark.parametrize("option", ["", "1", "[[]]", '[["orders", "0", 0, ""]]', '[["orders", 0, 0, ""], 1]'])
async def test_a_wrong_option_of_a_report_is_refused(connection: Connection, option: str) -> None:
    cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
    with pytest.raises(UsageError, match="the option records"):
        await cluster.load_report(catalog.ALL_GROUPS_PROGRESS, records=option)
    with pytest.raises(UsageError, match="the option needles"):
        await cluster.load_report(catalog.ALL_QUEUES_DELAYED, needles=option)


def test_a_kafka_login_gets_states_within_its_permissions(tmp_path: Path) -> None:
    async def fill(url: str) -> None:
        app = build_shop(url, prefix="a.", dlq="a.orders.dlq")
        jobs = [app.queue(name, value=str) for name in ("a.mails", "b.mails")]
        async with app:
            await app.send("a.orders", "bad", key=b"7")
            for queue in jobs:
                await queue.send(f"for {queue.name}", key="7", delay="1h")

            async def has_settled() -> bool:
                states = list_states(await trace(OverRedis(app.connection.engine, ADMIN_EXTENSIONS), "7"))
                return states[0] == {"a.billing": "dead", "a.stock": "done"}

            await until(has_settled)

    async def trace_as(user: str) -> Timeline:
        login = {"kafka_username": user, "kafka_tls_ca_file": str(teams.servers.authority.ca)}
        settings = Settings(bootstrap_server=teams.servers.addresses["sasl_ssl"], **login)
        async with ThroughPort.open(settings, ADMIN_EXTENSIONS, lambda: PASSWORDS[user]) as port:
            return await trace(port, "7")

    with running_teams(tmp_path) as teams:
        asyncio.run(fill(teams.storage.url))
        assert asyncio.run(trace_as("admin")).notes == []
        of_alice = asyncio.run(trace_as("alice"))
        assert list_states(of_alice) == [{"a.billing": "dead", "a.stock": "done"}, {"a.mails": "delayed"}]
        assert of_alice.notes == [HIDDEN_TOPICS_NOTE]
        teams.redis.out("acl add bob -o read --topic a.orders")
        teams.redis.out(
            "acl add bob -o describe --topic a.orders.dlq --topic a.mails --group a.billing --group a.mails"
        )

        async def sees_billing() -> bool:
            return list_states(await trace_as("bob")) == [{"a.billing": "unknown"}, {"b.mails": "delayed"}]

        asyncio.run(until(sees_billing))  # workers learn of ACLs a moment later
        assert "no card" not in repr(asyncio.run(trace_as("bob")))
        teams.redis.out("acl add bob -o read --topic a.orders.dlq")
        teams.redis.out("acl add bob --deny -o describe --group a.billing")

        async def sees_no_group() -> bool:
            timeline = await trace_as("bob")
            return list_states(timeline)[0] == {}

        asyncio.run(until(sees_no_group))  # although the dead letter names the group


@virtual_time
async def test_the_key_of_a_job_finds_it_and_does_not_make_jobs_wait_for_each_other(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    tasks = app.queue("tasks", concurrency=8)

    @tasks.function
    async def write_invoice(number: int) -> None:
        await asyncio.sleep(20)

    async with app:
        await write_invoice.send(1042)
        for _ in range(2):
            await write_invoice.options(key="order-1042").send(1042)
        await asyncio.sleep(5)
        timeline = await trace(OverRedis(app.connection.engine, ADMIN_EXTENSIONS), "order-1042")
    assert [line.outcomes[0].state for line in timeline.lines] == ["running", "running"]
