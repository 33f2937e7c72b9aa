"""Writes what a Kafka server answers in all scenes, or in those whose names begin like one of the words.

python -m tests.kafka_clients.streams_groups 127.0.0.1:9092 "two members" shutdown
"""

import asyncio
import sys

from tests.kafka_clients.streams_groups.scenes import record
from tests.kafka_clients.transactions.answers import written
from tests.support.wire_client import WireClient

host, _, port = sys.argv[1].rpartition(":")
print(written(asyncio.run(record(WireClient(host, int(port)), *sys.argv[2:]))), end="")
