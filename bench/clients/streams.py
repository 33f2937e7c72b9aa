"""Measures how fast a stream application processes orders, and checks every result.

The process of the application starts, and processes a few orders. It is stopped (SIGSTOP) until all orders are
stored. Then the time counts, until the last result is in its topic. The broker is only used to send orders and to read
results: an application with RedBroker reads and writes Redis itself, unless its URL begins with kafka://.

Then `paced` more orders measure the latency.
"""

import asyncio
import json
import signal
import subprocess
import tempfile
import time
from collections.abc import Sequence
from typing import Any

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

from bench.clients import PARTITIONS, create_topic, run
from bench.clients.orders import check, closing_order, expected, orders, warm_up_orders
from bench.clients.paced_orders import median_ms
from bench.servers import cpu_seconds

START_SECONDS_MAX = 90.0
RESULT_SECONDS_MAX = 120.0


class Results:
    """The topic `results`."""

    def __init__(self, bootstrap: str) -> None:
        config = {"group.id": "check", "enable.auto.commit": False, "enable.partition.eof": True}
        config["fetch.wait.max.ms"] = 10
        self._consumer = Consumer({**config, "bootstrap.servers": bootstrap})
        self._partitions = [TopicPartition("results", number, 0) for number in range(PARTITIONS)]

    def ends(self) -> list[int]:
        """The next offset of each partition."""
        return [self._consumer.get_watermark_offsets(each, timeout=10)[1] for each in self._partitions]

    def count(self) -> int:
        """The number of results, with those of open transactions."""
        return sum(self.ends())

    def wait_for(self, count: int, seconds: float, app: subprocess.Popen[bytes]) -> None:
        """Wait until there are so many results."""
        deadline = time.monotonic() + seconds
        while (found := self.count()) < count:
            if time.monotonic() > deadline or app.poll() is not None:
                raise AssertionError(f"{found} results instead of {count}")
            time.sleep(0.01)

    def read(self) -> list[tuple[str, Any]]:
        """All results as (key, value)."""
        self._consumer.assign(self._partitions)
        found: list[tuple[str, Any]] = []
        ended = 0
        while ended < PARTITIONS:
            for message in self._consumer.consume(10_000, timeout=0.1):
                if error := message.error():
                    if error.code() != KafkaError._PARTITION_EOF:
                        raise AssertionError(str(error))
                    ended += 1
                else:
                    found.append(((message.key() or b"").decode(), json.loads(message.value() or b"null")))
        return found


def streams(command: Sequence[str], records: int, paced: int = 0, **about: Any) -> dict[str, Any]:
    """Run the benchmark; see the module. `about` goes to the application, with `bootstrap` and `job`."""
    bootstrap = about["bootstrap"]
    job = about["job"]
    for topic in ("orders", "results"):
        create_topic(bootstrap, topic)
    results = Results(bootstrap)
    producer = Producer({"bootstrap.servers": bootstrap, "partitioner": "murmur2_random", "linger.ms": 20})
    with tempfile.TemporaryFile() as output:
        app = subprocess.Popen([*command, json.dumps(about)], stdout=output, stderr=subprocess.STDOUT)
        try:
            for partition in range(PARTITIONS):
                for order in warm_up_orders():
                    producer.produce("orders", order.value, order.key, partition, timestamp=order.time_ms)
            producer.flush()
            results.wait_for(PARTITIONS * (1 if job == "window" else 2), START_SECONDS_MAX, app)
            before = results.count()
            app.send_signal(signal.SIGSTOP)
            for order in orders(records):
                producer.produce("orders", order.value, order.key, timestamp=order.time_ms)
                producer.poll(0)
            producer.flush()
            if job == "window":
                for partition in range(PARTITIONS):
                    order = closing_order()
                    producer.produce("orders", order.value, order.key, partition, timestamp=order.time_ms)
                producer.flush()
            cpu_s = cpu_seconds(app.pid)
            app.send_signal(signal.SIGCONT)
            began = time.perf_counter()
            results.wait_for(before + expected(job, records), RESULT_SECONDS_MAX, app)
            seconds = time.perf_counter() - began
            cpu_s = cpu_seconds(app.pid) - cpu_s
            p50_ms = asyncio.run(median_ms(about["storage"], paced, results.ends())) if paced else None
            app.send_signal(signal.SIGTERM)
            app.wait(30)
            check(job, records, results.read())
        except AssertionError as error:
            output.seek(0)
            raise AssertionError(f"{error}. {output.read().decode(errors='replace')[-1500:]}") from None
        finally:
            app.kill()
            app.wait()
    return {"records_per_s": records / seconds, "p50_ms": p50_ms, "cpu_us": cpu_s / records * 1e6, "served": records}


if __name__ == "__main__":
    run(streams)
