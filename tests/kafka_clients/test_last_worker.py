"""A client survives when the last worker has left the cluster, but still answers requests."""

import asyncio
import sys
from subprocess import PIPE, Popen

import pytest

from tests.broker.metrics.test_exporter import workers
from tests.support.servers import Server

pytestmark = pytest.mark.slow

DESCRIBE_TWICE = """
import sys
from confluent_kafka import TopicCollection
from confluent_kafka.admin import AdminClient

admin = AdminClient({"bootstrap.servers": sys.argv[1]})
topics = TopicCollection(["orders"])
print(admin.describe_topics(topics, request_timeout=30)["orders"].result().name, flush=True)
sys.stdin.read()
print(type(admin.describe_topics(topics, request_timeout=2)["orders"].exception()).__name__)
"""


async def test_describe_topics_of_librdkafka_raises_and_does_not_abort_the_process(valkey: Server) -> None:
    async with workers(valkey.url, 1) as [worker]:
        await worker.engine.topics.create("orders", 1)
        [listed] = worker.engine.workers.live()
        command = [sys.executable, "-c", DESCRIBE_TWICE, f"127.0.0.1:{listed.port}"]
        with await asyncio.to_thread(Popen, command, stdin=PIPE, stdout=PIPE, text=True) as client:
            assert await asyncio.to_thread(client.stdout.readline) == "orders\n"
            await worker.engine.workers.deregister()
            await worker.engine.workers.refresh()
            output, _ = await asyncio.to_thread(client.communicate)
    assert (client.returncode, output) == (0, "KafkaException\n")
