"""Writes what a Kafka server answers: python -m tests.kafka_clients.share_groups 127.0.0.1:9092."""

import asyncio
import sys

from tests.kafka_clients.share_groups.scenes import record
from tests.kafka_clients.transactions.answers import written
from tests.support.wire_client import WireClient

host, _, port = sys.argv[1].rpartition(":")
print(written(asyncio.run(record(WireClient(host, int(port))))), end="")
