"""Runs pytest in a tree of aiokafka, with the broker in the variable BROKER.

The tree's own conftest.py starts Kafka in Docker, so the fixtures of this file replace it.
"""

import asyncio
import gc
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

TEST_S_MAX = 60
OTHER_ADDRESSES = (
    "tests/test_client.py::TestKafkaClientIntegration::test_bootstrap",
    "tests/test_client.py::TestKafkaClientIntegration::test_load_metadata",
)
"""These tests would connect to an address outside the machine, or look up a host name."""


class GivenBroker:
    """A plugin of pytest with the fixtures that the tests need for a broker without TLS and logins."""

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        for item in items:
            if item.nodeid in OTHER_ADDRESSES or item.get_closest_marker("ssl"):
                item.add_marker(pytest.mark.skip("needs another address"))

    @pytest.fixture(scope="class")
    def setup_test_class_serverless(self, request: pytest.FixtureRequest) -> Iterator[None]:
        """Give a class of tests its event loop, and each of its tests a time limit."""
        with asyncio.Runner() as runner:
            request.cls.loop = runner.get_loop()
            request.cls.TEST_TIMEOUT = TEST_S_MAX
            yield

    @pytest.fixture(scope="class")
    def setup_test_class(self, request: pytest.FixtureRequest, setup_test_class_serverless: None) -> None:
        """Give a class of tests the address of the broker."""
        host, _, port = os.environ["BROKER"].rpartition(":")
        request.cls.hosts = [os.environ["BROKER"]]
        request.cls.kafka_host = host
        request.cls.kafka_port = int(port)
        request.cls.kafka_version = os.environ["KAFKA_VERSION"]

    @pytest.fixture(autouse=True)
    def collect_garbage(self) -> Iterator[None]:
        """Collect garbage after each test. Some tests expect a warning about a client that only they have left open."""
        yield
        gc.collect()


if __name__ == "__main__":
    sys.path[0] = str(Path.cwd())  # the client of the tree, not an installed one
    # The tree's settings would fail on an option of pytest-asyncio, which these tests do not need.
    options = ["-v", "--noconftest", "--override-ini=addopts=", "--override-ini=filterwarnings="]
    sys.exit(pytest.main([*options, *sys.argv[1:]], plugins=[GivenBroker()]))
