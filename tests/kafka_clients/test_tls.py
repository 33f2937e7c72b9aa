"""Real clients on workers with two listeners: one without TLS, one that requires a client certificate."""

import re
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from examples.clients import QUIET, create_topic
from examples.processes import Process, stop_all
from tests.support.certificates import Authority
from tests.support.raw import serving_raw
from tests.support.secure_clients import exchange, librdkafka
from tests.support.secure_servers import Login
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


CHECK_S = 5.0  # how often a worker looks for a new certificate


class Workers:
    """Two workers. `inside` and `public` have the addresses of their listeners."""

    def __init__(self, url: str, folder: Path) -> None:
        self.authority = Authority(folder)
        self.certificate = self.authority.issue("worker", "127.0.0.1")
        client = self.authority.issue("alice")
        config = folder / "redbroker.toml"
        config.write_text(
            'listeners = ["inside=plaintext://127.0.0.1:0", "public=ssl://127.0.0.1:0,client_auth=required"]\n'
            f'tls_cert_file = "{self.certificate.cert}"\ntls_key_file = "{self.certificate.key}"\n'
            f'tls_client_ca_file = "{self.authority.ca}"\nacls = false\n'
        )
        with pytest.MonkeyPatch.context() as environment:
            environment.setenv("REDBROKER_CONFIG", str(config))
            self.processes = [Process("worker", "--storage", url) for _ in range(2)]
        found = [re.findall(r"(\S+) \((\w+), (?:plaintext|ssl)\)", each.ready_line) for each in self.processes]
        self.inside, self.public = (
            [address for one in found for address, name in one if name == wanted] for wanted in ("inside", "public")
        )
        self.login = Login(address=",".join(self.public), ca=self.authority.ca, certificate=client)
        self.tls: dict[str, Any] = {**librdkafka(self.login)}


@pytest.fixture(scope="module")
def workers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workers]:
    with Server() as server:
        started = Workers(server.url, tmp_path_factory.mktemp("tls"))
        yield started
        stop_all(started.processes)


def test_clients_receive_the_addresses_of_their_listener(workers: Workers) -> None:
    for client, addresses in ({"bootstrap.servers": workers.inside[0]}, workers.inside), (workers.tls, workers.public):
        brokers = AdminClient(client, logger=QUIET).list_topics(timeout=20).brokers.values()
        assert {f"{each.host}:{each.port}" for each in brokers} == set(addresses)


@pytest.mark.parametrize("client", ["confluent-kafka", "kafka-python", "aiokafka"])
def test_a_client_with_a_certificate_writes_and_reads(workers: Workers, client: str) -> None:
    assert exchange(client, workers.login, client) == ""


def served(address: str, workers: Workers) -> bytes | None:
    """Return the certificate that a worker uses now."""
    host, _, port = address.rpartition(":")
    context = workers.login.context()
    assert context
    with (
        socket.create_connection((host, int(port))) as plain,
        context.wrap_socket(plain, server_hostname=host) as client,
    ):
        return client.getpeercert(binary_form=True)


async def test_a_worker_finds_a_new_certificate_by_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.broker.connections.tls.CHECK_S", 0.02)
    authority = Authority(tmp_path)
    certificate = authority.issue("worker", "127.0.0.1")
    async with serving_raw(listeners="public=ssl://127.0.0.1:0", tls_cert_file=certificate.both) as server:
        certificates = server.certificates
        assert certificates
        first_contexts = certificates._contexts
        authority.issue("worker", "127.0.0.1")
        await until(lambda: certificates._contexts is not first_contexts)


@pytest.mark.long
def test_no_record_is_lost_while_the_certificate_changes(workers: Workers) -> None:
    create_topic(workers.inside[0], "renewed", 4)
    errors: list[Any] = []
    acknowledged: list[Any] = []
    producer = Producer(workers.tls | {"enable.idempotence": True, "linger.ms": 5}, logger=QUIET)

    def send(seconds: float) -> None:
        ends_s = time.monotonic() + seconds
        while time.monotonic() < ends_s:
            producer.produce(
                "renewed", b"x", on_delivery=lambda error, _: (errors if error else acknowledged).append(error)
            )
            producer.poll(0.002)

    send(0.5)
    old = served(workers.public[0], workers)
    workers.authority.issue("worker", "127.0.0.1")
    send(CHECK_S + 1)
    assert all(served(address, workers) not in (old, None) for address in workers.public)
    assert producer.flush(30) == 0
    ends = 0
    consumer = Consumer(workers.tls | {"group.id": "ends"}, logger=QUIET)

    for partition in range(4):
        ends += consumer.get_watermark_offsets(TopicPartition("renewed", partition), 20)[1]
    consumer.close()
    assert (len(errors), ends) == (0, len(acknowledged))
