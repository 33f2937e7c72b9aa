"""A producer dies in a transaction, and its coordinator with it: consumers continue soon after the time-out."""

import time

import pytest
from confluent_kafka import Consumer, Producer

from examples.clients import QUIET, create_topic
from redbroker.engine.metadata.rendezvous import Rendezvous, Worker
from tests.support.servers import Server
from tests.support.worker_process import addresses_of, running_workers

pytestmark = pytest.mark.slow

TIMEOUT_S = 2.0
LIMIT_S = 15.0
"""How much later than its time-out a transaction may end."""


def test_consumers_continue_after_a_producer_and_its_coordinator_have_died(valkey: Server) -> None:
    coordinators = Rendezvous(Worker(number, "h", 1) for number in range(2))
    name = next(name for name in map(str, range(100)) if coordinators.owner(name).node_id == 0)
    with running_workers(valkey.url) as workers:
        servers = {"bootstrap.servers": addresses_of(workers)}
        create_topic(servers["bootstrap.servers"], "orders", 1)
        timeout = {"transactional.id": name, "transaction.timeout.ms": int(TIMEOUT_S * 1000)}
        producer = Producer(servers | timeout, logger=QUIET)
        producer.init_transactions(20)
        producer.begin_transaction()
        producer.produce("orders", b"not committed")
        producer.flush(20)
        began_s = time.monotonic()
        del producer
        workers[0].kill()

        plain = Producer(servers, logger=QUIET)
        plain.produce("orders", b"after it")
        consumer = Consumer(servers | {"group.id": "g", "auto.offset.reset": "earliest"}, logger=QUIET)
        consumer.subscribe(["orders"])
        assert plain.flush(20) == 0
        message = consumer.poll(TIMEOUT_S + LIMIT_S)
        took_s = time.monotonic() - began_s
        consumer.close()
        assert message is not None and message.value() == b"after it"
        print(f"consumers waited for {took_s:.1f} s")
        assert took_s < TIMEOUT_S + LIMIT_S
