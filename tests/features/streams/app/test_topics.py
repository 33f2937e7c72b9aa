"""The topics that the streams of an app create, and which starts count as a deployment."""

import pytest

from redbroker import Admin, KafkaError, RedBroker, tumbling
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.positions import Position
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.features.streams.admin.reset import reset_application
from redbroker.features.streams.run import query
from tests.support.servers import Server
from tests.support.streams import until_settled

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("existing", ["clicks", "users"])
async def test_a_missing_topic_gets_the_partitions_of_the_one_that_it_is_joined_with(
    valkey: Server, existing: str
) -> None:
    async with Admin(valkey.url) as admin:
        await admin.create_topic(existing, partitions=2)
    app = RedBroker(valkey.url, application_id="shop", num_partitions=5)
    app.stream("clicks").join(app.table("users"), lambda click, user: user).to("known")
    app.stream("alone").to("known")
    async with app.sending():
        topics = app.connection.engine.topics.all()
    assert [topics[name].partitions for name in ("clicks", "users", "alone")] == [2, 2, 5]
    assert existing == "users" or topics["users"].configs["cleanup.policy"] == "compact"


async def test_a_new_topic_is_not_compacted_within_the_history_of_its_table(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    async with Admin(valkey.url) as admin:
        await admin.create_topic("existing", configs={"cleanup.policy": "compact"})
        await admin.create_topic("longer", configs={"cleanup.policy": "compact", "min.compaction.lag.ms": 10**9})
    app = RedBroker(valkey.url, application_id="shop")
    app.table("rates", history="1d")
    app.table("existing", history="1d")
    app.table("longer", history="1d")
    app.table("users")
    async with app.sending():
        topics = app.connection.engine.topics.all()
    assert [topics[name].min_compaction_lag_ms for name in ("rates", "existing", "users")] == [86_400_000, 0, 0]
    assert "declared" not in caplog.text


async def test_a_table_of_a_topic_with_events_gets_no_advice_to_compact_it(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    async with Admin(valkey.url) as admin:
        await admin.create_topic("departures")
    app = RedBroker(valkey.url, application_id="last-flight")
    app.table("departures")
    async with app.sending():
        assert not app.connection.engine.topics.all()["departures"].compacted
    assert "departures" not in caplog.text


def build_customers(url: str, *, counts_cities: bool) -> RedBroker:
    app = RedBroker(url, application_id="shop")
    customers = app.table("customers", value=str, partitions=1)
    if counts_cities:
        customers.group_by(lambda city: city, name="by-city").count(store="cities")
    return app


async def move_to_rome(url: str, customer: str) -> int:
    """Run the version that counts, and return its count for Rome after one more customer."""
    async with build_customers(url, counts_cities=True) as app:
        await app.send("customers", "Rome", key=customer)
        await until_settled(app)
        return await app.query("cities").get("Rome")


@pytest.mark.virtual_time
async def test_an_older_sender_removes_no_store(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    assert await move_to_rome(valkey.url, "ann") == 1
    web = build_customers(valkey.url, counts_cities=False)
    async with web.sending():
        await web.send("customers", "Rome", key="bob")
        assert await web.query("cities").get("Rome") == 1
    assert await move_to_rome(valkey.url, "eve") == 3
    assert "cities" not in caplog.text


@pytest.mark.virtual_time
async def test_a_newer_sender_leaves_the_deployment_to_the_streams(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    def build_clicks(*, counts_pages: bool) -> RedBroker:
        app = RedBroker(valkey.url, application_id="shop")
        clicks = app.stream("clicks", value=str, partitions=1)
        clicks.group_by_key().count(store="users")
        if counts_pages:
            clicks.group_by(lambda page: page, name="by-page").count(store="pages")
            clicks.to("copies")
        return app

    async with build_clicks(counts_pages=False):
        pass
    web = build_clicks(counts_pages=True)
    async with web.sending():
        assert await web.query("pages").get("home") is None
        assert set(web.connection.engine.topics.all()) == {"clicks", "copies"}
        assert "does not write the store 'pages'" in caplog.text
        caplog.clear()
        async with build_clicks(counts_pages=True) as app:
            assert "'pages'" in caplog.text
            await web.send("clicks", "home", key="ann")
            await until_settled(app)
        assert await web.query("pages").get("home") == 1


def build_windows(url: str, size: str | None) -> RedBroker:
    app = RedBroker(url, application_id="shop")
    clicks = app.stream("clicks", partitions=1).group_by_key()
    (clicks if size is None else clicks.windowed_by(tumbling(size, grace="0s"))).count(store="visits")
    return app


@pytest.mark.virtual_time
async def test_a_sender_that_starts_first_registers_the_application(valkey: Server) -> None:
    web = build_windows(valkey.url, None)
    async with web.sending():
        assert await web.query("visits").get("ann") is None
        async with RedBroker(valkey.url, application_id="shop") as reader:
            assert await reader.query("visits").get("ann") is None
        await reset_application(OverRedis(web.connection.engine, ADMIN_EXTENSIONS), "shop", Position("start"))
    async with build_windows(valkey.url, "1m") as app:
        assert await app.query("visits").windows("ann") == {}
    with pytest.raises(KafkaError, match=r"has other windows than before.*reset shop`\. This process only sends"):
        async with build_windows(valkey.url, None).sending():
            pass


@pytest.mark.virtual_time
async def test_a_query_of_a_store_that_is_not_written_any_more_warns(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    await move_to_rome(valkey.url, "ann")
    async with build_customers(valkey.url, counts_cities=False) as app:
        assert await app.query("customers").get("ann") == "Rome"
        assert "does not write" not in caplog.text
        assert await app.query("cities").get("Rome") == 1
        assert "does not write the store 'cities'" in caplog.text


def build_unnamed_counts(url: str, topics: str) -> RedBroker:
    app = RedBroker(url, application_id="shop")
    for topic in topics:
        app.stream(topic, partitions=1).group_by_key().count()
    return app


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_reset", [False, True])
async def test_a_running_sender_finds_its_stores_after_a_deployment(
    valkey: Server, is_reset: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sender's `count-1` counts y. Whether that has this name in Redis changes while the sender runs."""
    monkeypatch.setattr(query, "DESCRIPTION_CACHE_S", -1)
    if is_reset:
        async with build_unnamed_counts(valkey.url, "xy"):
            pass
    web = build_unnamed_counts(valkey.url, "yx")
    async with web.sending():
        assert await web.query("count-1").get("y") is None
        if is_reset:
            await reset_application(OverRedis(web.connection.engine, ADMIN_EXTENSIONS), "shop", Position("start"))
        async with build_unnamed_counts(valkey.url, "yx" if is_reset else "xy") as app:
            for topic in "xy":
                await app.send(topic, 1, key=topic)
            await until_settled(app)
        assert await web.query("count-1").get_many(["x", "y"]) == {"y": 1}


@pytest.mark.virtual_time
async def test_a_sender_whose_code_no_longer_fits_warns_and_reads_by_name(
    valkey: Server, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(query, "DESCRIPTION_CACHE_S", -1)
    web = build_windows(valkey.url, "1h")
    async with web.sending():
        assert await web.query("visits").windows("ann") == {}
        await reset_application(OverRedis(web.connection.engine, ADMIN_EXTENSIONS), "shop", Position("start"))
        async with build_windows(valkey.url, "1m") as app:
            await app.send("clicks", 1, key="ann", timestamp_ms=0)
            await until_settled(app)
        [window] = await web.query("visits").windows("ann")
    assert window.end_ms == 60_000
    assert "does not fit this process" in caplog.text


async def test_two_missing_topics_that_are_joined_get_the_declared_partitions(valkey: Server) -> None:
    app = RedBroker(valkey.url, application_id="shop", num_partitions=5)
    app.stream("clicks", partitions=3).join(app.table("users"), lambda click, user: user).to("known")
    async with app.sending():
        assert app.connection.engine.topics.all()["users"].partitions == 3
