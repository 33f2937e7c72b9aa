"""Load generators. `python -m bench.clients.<name> '<JSON arguments>'` runs one, and prints a JSON object.

Each runs in its own process, so that measurements do not affect each other. The JSON object contains the results.
If CPU time matters, it also has `cpu_us` (that of the client per record, in microseconds) and `served` (all records of
the run, with the warm-up). The CPU time of the servers is divided by `served`.
"""

import contextlib
import inspect
import json
import sys
import time
from collections.abc import Callable
from typing import Any

from confluent_kafka import KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec  # type: ignore[attr-defined]

PARTITIONS = 4
READY_SECONDS_MAX = 15.0


def run(client: Callable[..., Any]) -> None:
    """Call `client`, which may be async, with the arguments of the command line. Print its result."""
    found = client(**json.loads(sys.argv[1]))
    if inspect.iscoroutine(found):
        import uvloop  # the environments of some other libraries do not have it

        found = uvloop.run(found)
    print(json.dumps(found))


def create_topic(bootstrap: str, topic: str, partitions: int = PARTITIONS, **config: Any) -> None:
    """Create a topic, and wait until each partition has a leader that serves it. `config` is for confluent-kafka."""
    admin = AdminClient({**config, "bootstrap.servers": bootstrap})
    week = {"retention.ms": "604800000"}  # the default, but tansu describes only settings that were set
    admin.create_topics([NewTopic(topic, partitions, 1, config=week)])[topic].result(READY_SECONDS_MAX)
    deadline = time.monotonic() + READY_SECONDS_MAX
    while time.monotonic() < deadline:
        found = admin.list_topics(topic, timeout=READY_SECONDS_MAX).topics[topic]
        if len(found.partitions) == partitions and all(p.leader >= 0 for p in found.partitions.values()):
            asked = {TopicPartition(topic, partition): OffsetSpec.latest() for partition in found.partitions}
            with contextlib.suppress(KafkaException):
                for offset in admin.list_offsets(asked).values():
                    offset.result(READY_SECONDS_MAX)
                return
        time.sleep(0.01)
    raise TimeoutError(f"{topic} had no {partitions} partitions with leaders after {READY_SECONDS_MAX:g} s")


def percentile(values: list[float], share: float) -> float:
    """The value that is greater than `share` of the values (nearest rank)."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]
