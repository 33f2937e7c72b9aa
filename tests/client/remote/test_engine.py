"""The service of a team, which has a login, a prefix and a quota."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker import Connection, Consumer, Context, Producer, RedBroker, Retry, TopicPartition
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote import leaders
from redbroker.client.remote.channel import Channel
from redbroker.settings.config import SettingsError
from tests.support.errors import raises_code
from tests.support.reading import values
from tests.support.remote_engines import redirect
from tests.support.servers import Server, free_port
from tests.support.teams import Teams, running_teams
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as teams:
        for line in ("topic create b.secret", "topic create b.public", "acl add alice -o read --topic b.public*"):
            teams.redis.out(line)
        yield teams


def login(teams: Teams, **other: Any) -> dict[str, Any]:
    return {
        "storage": f"kafka://{teams.servers.addresses['sasl_ssl']}",
        "kafka_username": "alice",
        "kafka_password_file": teams.file("alice", "alice-secret\n"),
        "kafka_tls_ca_file": teams.servers.authority.ca,
    } | other


async def operator(teams: Teams, line: str) -> None:
    """Run a command with the password of Redis."""
    words = [sys.executable, "-m", "redbroker", *line.split(), "--storage", teams.storage.url]
    await asyncio.to_thread(subprocess.run, words, check=True, capture_output=True)


async def test_handlers_and_jobs_lose_nothing_in_a_rolling_restart(valkey: Any, tmp_path: Any) -> None:
    teams = Teams(tmp_path, valkey, None)
    ports = [free_port(), free_port()]
    password = teams.file("password", "the-password-of-shop")
    for line in (
        f"user create shop --password-file {password}",
        "acl add shop -o all --topic shop.* --group shop.* --transactional-id shop.*",
        "quota set --user shop --produce 100kB/s --topic-changes 20/s",
    ):
        await operator(teams, line)

    def start(port: int) -> WorkerProcess:
        settings = {"listeners": f"teams=sasl_plaintext://127.0.0.1:{port}", "connections_max_reauth_ms": "2000"}
        workers.append(worker := WorkerProcess(valkey.url, **settings))
        worker.wait_ready()
        return worker

    url = f"kafka+sasl_plaintext://127.0.0.1:{ports[0]},127.0.0.1:{ports[1]}"
    app = RedBroker(url, kafka_username="shop", kafka_password_file=password)
    orders, invoices = (app.topic(f"shop.{name}", key=str, value=int, partitions=4) for name in ("orders", "invoices"))
    mails = app.queue("shop.mails", value=int)
    workers = []
    sent = []
    billed = []
    mailed = set()

    @orders.subscribe(group="shop.billing", exactly_once=True, retry=Retry(attempts=2, backoff_s=0.1), dlq="shop.dlq")
    async def bill(order: int, ctx: Context) -> None:
        await invoices.send(order, key=ctx.key)
        assert order % 10 or ctx.attempt > 1

    @invoices.subscribe(group="shop.books")
    async def book(order: int) -> None:
        billed.append(order)
        await mails.send(order, delay=0.1 if order % 7 == 0 else None)

    @mails.worker()
    async def mail(order: int) -> None:
        mailed.add(order)

    async def restart() -> None:
        for port in ports:
            await until(lambda before=len(mailed): len(mailed) > before + 10, 60)  # noqa: B008
            await asyncio.to_thread(workers.pop(0).stop)
            await asyncio.to_thread(start, port)

    try:
        for port in ports:
            start(port)
        async with app:
            restarting = asyncio.create_task(restart())
            while not restarting.done():
                await orders.send(len(sent), key=str(len(sent) % 9))
                sent.append(len(sent))
                await asyncio.sleep(0.02)
            await restarting
            await until(lambda: len(mailed) == len(sent), 60)
            assert app.health()["healthy"]
            with raises_code(ErrorCode.TOPIC_AUTHORIZATION_FAILED):
                await app.send("payroll", b"x")
        assert sorted(billed) == sent
    finally:
        for worker in workers:
            worker.stop()


async def test_each_missing_right_is_named_with_its_command(teams: Teams) -> None:
    def missing(right: str) -> Any:
        return pytest.raises(KafkaError, match=f"redbroker acl add alice -o {right}")

    async with (
        Connection(**login(teams), storage_start_ms=0) as connection,
        Producer(connection, transactional_id="b.id") as producer,
    ):
        for topic in ("b.secret", "b.public"):
            with missing(f"write --topic {topic}"):
                await producer.send(topic, b"x")
        with missing("write --transactional-id b.id"):
            await producer.transaction().__aenter__()
        with missing("read --topic b.secret"):
            await Consumer("b.secret", storage=connection).__aenter__()
        with missing("read --group b.group"):
            async with Consumer("b.public", storage=connection, group_id="b.group") as consumer:
                await values(consumer, 1)
        app = RedBroker(connection)
        app.topic("b.public.new"), app.topic("a.awaited")
        with missing("create --topic b.public.new") as raised:
            await app.__aenter__()
        assert raised.value.code is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "the app waits for the other team"
        assert connection.engine.topics.get("a.awaited"), "the other team may wait for this one"


async def test_a_consumer_continues_when_it_gets_its_right(teams: Teams) -> None:
    await operator(teams, "acl add alice -o describe --topic b.later")
    async with Producer(teams.storage.url) as producer:
        await producer.send("b.later", b"x", partition=0)

    async def polled() -> bool:
        try:
            return await values(consumer, 1) == [b"x"]
        except KafkaError:
            return False

    async with Consumer(**login(teams), auto_offset_reset="earliest") as consumer:
        consumer.assign([TopicPartition("b.later", 0)])
        with pytest.raises(KafkaError, match=r"acl add alice -o \w+ --topic b\.later"):
            await values(consumer, 1)
        await operator(teams, "acl add alice -o read --topic b.later")
        await until(polled)


async def test_retries_of_the_topic_of_another_team_stay_in_the_own_prefix_also_for_members_on_redis(
    teams: Teams,
) -> None:
    handled: list[tuple[str, int]] = []

    def service(name: str, **settings: Any) -> RedBroker:
        app = RedBroker(**settings)

        @app.topic("b.public", value=int).subscribe(
            group="a.reader", retry=Retry(attempts=2, backoff_s=0.1, keep_order=False)
        )
        async def handle(number: int, ctx: Context) -> None:
            assert ctx.attempt > 1
            handled.append((name, number))

        return app

    async with service("port", **login(teams)) as first, service("redis", storage=teams.storage.url) as second:
        await until(lambda: [app.health()["subscriptions"][0]["partitions"] for app in (first, second)] == [4, 4])
        for number in range(40):
            await second.send("b.public", number, key=b"%d" % number)
        await until(lambda: len(handled) == 40)
    assert sorted(number for _, number in handled) == list(range(40))
    async with Connection(teams.storage.url) as connection:
        [retries] = [name for name in connection.engine.topics.all() if "reader" in name]
    assert retries.startswith("a.reader.b.public.")


@pytest.mark.parametrize(
    ("other", "fix"),
    [
        ({"kafka_password_file": None}, "fix: set kafka_password_file"),
        ({"kafka_password_file": "canary"}, "kafka_password_file: the password file cannot be read"),
        ({"kafka_username": "bob"}, "SASL_AUTHENTICATION_FAILED"),
        ({"kafka_username": None}, "fix: set kafka_username"),
        ({"kafka_tls_ca_file": None}, "name its CA with kafka_tls_ca_file"),
        ({"storage": "kafka://alice:canary@127.0.0.1:1"}, "has only addresses"),
        ({"storage": "kafka+tls://127.0.0.1:1"}, "must begin with kafka://"),
        ({"storage": "kafka+plaintext://127.0.0.1:1"}, "write kafka+sasl_plaintext://"),
        ({"storage": "kafka://"}, "kafka:// takes HOST:PORT"),
    ],
)
async def test_a_wrong_login_names_the_setting(teams: Teams, other: dict[str, Any], fix: str) -> None:
    with pytest.raises((KafkaError, SettingsError)) as raised:
        await Connection(**login(teams, **other)).__aenter__()
    assert fix in str(raised.value) and "canary" not in str(raised.value)


async def test_streams_are_refused_before_a_connection_but_run_in_a_test() -> None:
    app = RedBroker(f"kafka://127.0.0.1:{free_port()}", application_id="words")
    app.stream("in", value=str).to("out")
    with pytest.raises(SettingsError, match="streams, which keep their state in Redis"):
        await app.__aenter__()
    async with app.test():
        assert app.health()["healthy"]


async def test_a_new_consumer_asks_for_all_partitions_together(teams: Teams, monkeypatch: pytest.MonkeyPatch) -> None:
    ask = Channel.ask
    asked = []
    monkeypatch.setattr(Channel, "ask", lambda *words, **fields: asked.append(words[1]) or ask(*words, **fields))
    async with Connection(**login(teams)) as connection:
        await connection.engine.topics.ensure("a.wide", 50)
        async with Consumer("a.wide", storage=connection) as consumer:
            assert await consumer.position(TopicPartition("a.wide", 49)) == 0
    assert asked.count("list_offsets") == 3


async def test_a_service_waits_while_its_password_is_replaced(
    teams: Teams, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    monkeypatch.setattr("redbroker.client.remote.outage.WARN_AFTER_S", 0)
    monkeypatch.setattr("redbroker.client.remote.connection.LOGIN_AGAIN_S", 0.1)
    async with Connection(**login(teams)) as connection, Producer(connection) as producer:
        await producer.send("a.rotated", b"before")
        teams.file("alice", "wrong")
        connection.engine.brokers.close_named_connections("produce")
        delivery = producer.send_nowait("a.rotated", b"meanwhile")
        await until(lambda: "This process keeps trying" in caplog.text)
        assert connection.engine.leaders.is_failing
        teams.file("alice", "alice-secret")
        await delivery
        assert not connection.engine.leaders.is_failing


async def test_retries_that_a_process_on_redis_has_left_under_another_prefix_are_logged(
    teams: Teams, caplog: Any
) -> None:
    await operator(teams, "acl add alice -o read --topic b.moved")

    def service(**settings: Any) -> RedBroker:
        app = RedBroker(**settings)
        app.topic("b.moved", value=int).subscribe(group="a.moved", retry=Retry(2, backoff_s=60, keep_order=False))(
            lambda each: 1 / each
        )
        return app

    async with service(storage=teams.storage.url) as app:
        await app.send("b.moved", 0)
        await until(lambda: app.health()["subscriptions"][0]["retried"])
    async with service(**login(teams)):
        assert "has 1 waiting retry record," in caplog.text
        assert "alice -o read --topic b.moved.a-moved." in caplog.text


@pytest.mark.virtual_time
async def test_brokers_are_reachable_after_a_recent_request_or_if_they_respond(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(**_: Any) -> None:
        raise KafkaError(ErrorCode.NETWORK_EXCEPTION, "No broker responds.")

    redirect(monkeypatch, valkey, None)
    async with Connection(valkey.url) as connection, Producer(connection) as producer:
        engine: Any = connection.engine
        assert await engine.is_reachable()
        await producer.send("orders", b"v")
        with monkeypatch.context() as patch:
            patch.setattr(engine.brokers, "load_metadata", fail)
            assert await engine.is_reachable()
            await asyncio.sleep(leaders.WORKING_S + 1)
            assert not await engine.is_reachable()
