"""The tests of this folder run the code and the commands of the manual. Here, `cluster` is two workers."""

from tests.kafka_clients.conftest import cluster

__all__ = ["cluster"]
