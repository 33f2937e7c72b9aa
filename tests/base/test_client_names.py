"""The names of Kafka clients on the map of services."""

import pytest

from redbroker.base.client_names import name_kafka_client

DEFAULT_IDS = [
    None,
    "rdkafka",
    "producer-1",
    "consumer-billing-2",
    "aiokafka-producer-1",
    "kafka-python-2.2.15",
    "shop@pod (github.com/segmentio/kafka-go)",
]
OWN_IDS = ["checkout", "checkout-12", "checkout-6f1c2a9e-41b7-4c0d-9a55-0e7d1b2c3d4e-StreamThread-1-producer"]


@pytest.mark.parametrize("client_id", DEFAULT_IDS)
def test_the_default_of_a_library_is_no_name(client_id: str | None) -> None:
    assert name_kafka_client(client_id, fallback="billing") == "billing"


@pytest.mark.parametrize("client_id", OWN_IDS)
def test_the_processes_of_a_program_have_one_name(client_id: str) -> None:
    assert name_kafka_client(client_id, fallback="billing") == "checkout"
