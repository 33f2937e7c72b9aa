"""Sends a record with an old Python client, reads it in a group, commits, and prints its value.

Arguments: the client, the address, the topic, the mechanism, the password, and the file of the CA or an empty string.
It runs in Python 3.9, because confluent-kafka 1.7 has no wheels for later versions.
"""

import sys
from typing import Any

CLIENT, ADDRESS, TOPIC, MECHANISM, PASSWORD, CA_FILE = sys.argv[1:]
PROTOCOL = "SASL_SSL" if CA_FILE else "SASL_PLAINTEXT"
VALUE = b"hello"


def exchange_with_kafka_python() -> Any:
    from kafka import KafkaConsumer, KafkaProducer

    options = {
        "bootstrap_servers": ADDRESS,
        "security_protocol": PROTOCOL,
        "ssl_cafile": CA_FILE or None,
        "sasl_mechanism": MECHANISM,
        "sasl_plain_username": "alice",
        "sasl_plain_password": PASSWORD,
    }
    KafkaProducer(**options).send(TOPIC, VALUE).get(30)
    consumer = KafkaConsumer(TOPIC, group_id=TOPIC, auto_offset_reset="earliest", **options)
    record = next(consumer)
    consumer.commit()
    consumer.close()
    return record.value


def exchange_with_confluent_kafka() -> Any:
    from confluent_kafka import Consumer, Producer

    options: dict[str, Any] = {
        "bootstrap.servers": ADDRESS,
        "security.protocol": PROTOCOL,
        "sasl.mechanism": MECHANISM,
        "sasl.username": "alice",
        "sasl.password": PASSWORD,
    }
    if CA_FILE:
        options["ssl.ca.location"] = CA_FILE
    producer = Producer(options)
    producer.produce(TOPIC, VALUE)
    producer.flush(30)
    consumer = Consumer({**options, "group.id": TOPIC, "auto.offset.reset": "earliest"})
    consumer.subscribe([TOPIC])
    [record] = consumer.consume(1, 30)
    assert record.error() is None, record.error()
    consumer.commit(record, asynchronous=False)
    consumer.close()
    return record.value()


exchange = exchange_with_confluent_kafka if CLIENT.startswith("confluent") else exchange_with_kafka_python
print(exchange().decode())
