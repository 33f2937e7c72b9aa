"""Two workers on one embedded Valkey, with real clients: one worker is killed or drains."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from examples.clients import Consuming, Producing, create_topic, leaders
from examples.processes import Process
from tests.support.servers import wait_until
from tests.support.worker_process import addresses_of, running_workers
from tests.system.steady_load import read_all, send_all

pytestmark = pytest.mark.slow


TOPIC = "orders"
PARTITIONS = 4
LEADERS_MOVE_S = 6.0
"""worker_timeout_ms, plus a heartbeat and reserve for a busy machine."""


@pytest.fixture
def workers(tmp_path: Path) -> Iterator[list[Process]]:
    with running_workers(f"embedded:{tmp_path}") as workers:
        create_topic(workers[0].address, TOPIC, PARTITIONS)
        yield workers


def wait_until_led_by(address: str, within_s: float) -> None:
    wait_until(lambda: set(leaders(address, TOPIC).values()) == {address}, within_s, "one worker leads all partitions")


def test_a_worker_killed_under_load_loses_and_duplicates_nothing(workers: list[Process]) -> None:
    survivor, victim = workers
    addresses = addresses_of(workers[::-1])
    assert set(leaders(addresses, TOPIC).values()) == {survivor.address, victim.address}
    producer = Producing(addresses, TOPIC)
    consumer = Consuming(addresses, TOPIC, PARTITIONS)
    sent = send_all(producer, victim.kill)
    wait_until_led_by(survivor.address, LEADERS_MOVE_S)
    assert read_all(consumer, survivor.address, TOPIC) == sent


@pytest.mark.parametrize("idempotent", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_worker_that_drains_under_load_causes_no_client_error(workers: list[Process], idempotent: bool) -> None:
    survivor, leaver = workers
    addresses = addresses_of(workers[::-1])
    producer = Producing(addresses, TOPIC, idempotent=idempotent)
    consumer = Consuming(addresses, TOPIC, PARTITIONS)

    def drain() -> None:
        assert leaver.stop() == 0
        wait_until_led_by(survivor.address, 2.0)

    sent = send_all(producer, drain)
    read = read_all(consumer, survivor.address, TOPIC)
    assert not consumer.errors
    assert {key: sorted(each) for key, each in read.items()} == {key: sorted(each) for key, each in sent.items()}
