"""A failed record is as safe in a retry or dead-letter topic as it was in its source."""

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from redbroker import RedBroker, Retry
from tests.support import apache_kafka
from tests.support.clusters import a_master
from tests.support.engines import engine_on
from tests.support.kafka_brokers import PROPERTIES, kafka_brokers
from tests.support.tools import fetched

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def master():
    with a_master(replicas=2) as (master, *_):
        yield master


@pytest.mark.parametrize(
    ("default", "of_source", "expected"),
    [("1", "2", 2), ("3", "2", 3), (None, "2", None)],
    ids=["raised", "higher-default", "all-copies"],
)
async def test_they_wait_for_as_many_copies_as_their_source(master, default, of_source, expected) -> None:
    master.flush()
    async with engine_on(master) as engine:
        if default:
            await engine.topics.configs.change_broker({"min.insync.replicas": default})
        await engine.topics.create("orders", 1, {"min.insync.replicas": of_source})
        await engine.topics.create("chosen.dlq", 1, {"min.insync.replicas": "1"})
    app = RedBroker(master.url, application_id="shop")
    orders = app.topic("orders")
    orders.subscribe(group="billing", retry=Retry(attempts=2, keep_order=False), dlq="orders.dlq")(print)
    orders.subscribe(group="stock", dlq="chosen.dlq")(print)
    app.stream("orders", dlq="streams.dlq").to("copies")
    async with app:
        topics = app.connection.engine.topics.all()
        for name in ("orders.billing.retry-1", "orders.dlq", "streams.dlq"):
            assert topics[name].min_insync_replicas == expected, name
        assert topics["chosen.dlq"].min_insync_replicas == 1


@pytest.mark.matrix
@pytest.mark.timeout(300)
async def test_on_apache_kafka_they_get_the_replicas_of_their_source(tmp_path, caplog, monkeypatch) -> None:
    monkeypatch.setitem(PROPERTIES, "default.replication.factor", 2)
    jars = fetched(apache_kafka.jars(), "Java and Maven")
    with kafka_brokers(jars, tmp_path / "kafka") as brokers:
        admin = AdminClient({"bootstrap.servers": brokers[0].address})
        existing = [
            NewTopic("orders", 1, replication_factor=3, config={"min.insync.replicas": "2"}),
            NewTopic("clicks", 1, replication_factor=1),
            NewTopic("earlier.dlq", 1, replication_factor=1),
        ]
        for creation in admin.create_topics(existing, request_timeout=60).values():
            creation.result()
        app = RedBroker(f"kafka://{brokers[0].address}")
        orders = app.topic("orders")
        orders.subscribe(group="billing", retry=Retry(attempts=2, keep_order=False), dlq="orders.dlq")(print)
        orders.subscribe(group="stock", dlq="earlier.dlq")(print)
        app.topic("clicks").subscribe(group="counts", dlq="clicks.dlq")(print)
        async with app:
            assert app.connection.engine.topics.get("orders.dlq").min_insync_replicas == 2
        topics = admin.list_topics(timeout=30).topics
    replicas = {name: len(topic.partitions[0].replicas) for name, topic in topics.items()}
    assert replicas["orders.billing.retry-1"] == replicas["orders.dlq"] == 3
    assert replicas["clicks.dlq"] == 2, "the default is higher than the factor of its source"
    [warning] = [message for message in caplog.messages if "replication factor" in message]
    assert warning.startswith("Topic earlier.dlq has the replication factor 1, but it stores failed records of orders")
