"""`redbroker mirror` copies from Apache Kafka, with a login. `make test-kafka-clients` runs this test."""

from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[attr-defined]

from tests.support.command import command
from tests.support.secure_clients import librdkafka
from tests.support.secure_servers import SecureServers
from tests.support.servers import Server
from tests.support.whole_log import read_all
from tests.support.worker_process import WorkerProcess

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(300)]


def test_consumers_and_producers_move_from_kafka(kafka: SecureServers, valkey: Server, tmp_path: Path) -> None:
    there = librdkafka(kafka.login("sasl_ssl", "SCRAM-SHA-512"))
    admin = AdminClient(there)
    new = [
        NewTopic("orders", 3, 1),
        NewTopic("payments", 1, 1, config={"message.timestamp.type": "LogAppendTime", "retention.ms": "-1"}),
        NewTopic("prices", 1, 1, config={"cleanup.policy": "compact"}),
    ]
    for created in admin.create_topics(new).values():
        created.result(30)
    plain = Producer({**there, "linger.ms": 5, "compression.type": "gzip"})
    for number in range(20_000):
        plain.produce("orders", b"%d" % number, b"%d" % (number % 100), headers={"number": str(number)})
        plain.produce("prices", None if number % 3 else b"%d" % number, b"%d" % (number % 100))
        plain.poll(0)
    assert plain.flush(30) == 0
    [deleted] = admin.delete_records([TopicPartition("orders", 1, 2_000)]).values()
    deleted.result(30)
    for commit in (True, False, True, False):
        producer = Producer({**there, "transactional.id": "shop"})
        producer.init_transactions(60)
        producer.begin_transaction()
        for number in range(100):
            producer.produce("payments", b"%d" % number)
        producer.flush(30)
        producer.commit_transaction(30) if commit else producer.abort_transaction(30)
    group = {"group.id": "billing", "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    consumer = Consumer({**there, **group})
    consumer.subscribe(["payments"])
    handled = [message.value() for message in consumer.consume(150, 30)]
    consumer.commit(asynchronous=False)
    consumer.close()

    options = tmp_path / "kafka.properties"
    options.write_text("".join(f"{name}={value}\n" for name, value in there.items()))
    words = (there["bootstrap.servers"], "*", "--config", str(options), "--storage", valkey.unix_url)
    result = command("mirror", "finish", *words)
    assert result.out.startswith("finished 3 topics."), result.err
    with WorkerProcess(valkey.unix_url) as worker:
        port = worker.wait_ready()
        names = ("orders", "payments", "prices")
        assert read_all(port, *names) == read_all(there, *names)
        consumer = Consumer({"bootstrap.servers": f"127.0.0.1:{port}", **group})
        consumer.subscribe(["payments"])
        handled += [message.value() for message in consumer.consume(50, 30)]
        consumer.close()
        assert handled == [b"%d" % number for number in range(100)] * 2
