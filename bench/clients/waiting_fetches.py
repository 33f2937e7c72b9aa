"""Lets 16 consumers wait over raw sockets, and appends one small record after another to their partitions.

Each record ends the wait of all consumers. `served` are their Fetch requests.
"""

from __future__ import annotations

import socket
import struct
import time
from contextlib import ExitStack
from typing import Any

from bench.clients import PARTITIONS, create_topic, run
from bench.clients.raw_consume import topic_id
from bench.frames import fetch_of, one_record_batch, produce_request, receive

CONSUMERS = 16
INTERVAL_S = 0.005
VALUE = b"waiting " * 12


def waiting_fetches(bootstrap: str, topic: str, topics: int, session: bool, seconds: float) -> dict[str, Any]:
    """Run the benchmark with four partitions of each topic. With a `session`, requests contain only changes."""
    names = [f"{topic}-{number}" for number in range(topics)]
    for name in names:
        create_topic(bootstrap, name)
    ids, address = {name: topic_id(bootstrap, name) for name in names}, ("127.0.0.1", int(bootstrap.split(":")[1]))
    offsets = changed = {ids[name]: dict.fromkeys(range(PARTITIONS), 0) for name in names}
    turns, batch, cpu = int(seconds / INTERVAL_S), one_record_batch(VALUE), time.process_time()
    with ExitStack() as stack:
        producer, *consumers = (stack.enter_context(socket.create_connection(address)) for _ in range(1 + CONSUMERS))
        sessions = dict.fromkeys(consumers, 0)
        for turn in range(turns):
            for consumer, id_ in sessions.items():
                consumer.sendall(fetch_of(changed, id_, turn) if session else fetch_of(offsets))
            time.sleep(INTERVAL_S)
            name, partition = names[turn % topics], turn // topics % PARTITIONS
            producer.sendall(produce_request(name, partition, batch))
            receive(producer)
            for consumer in consumers:
                answer = receive(consumer)
                error, sessions[consumer] = struct.unpack_from(">hi", answer, 4 + 1 + 4)
                if error or bytes(answer).count(VALUE) != 1:
                    raise RuntimeError(f"response {turn} does not have the new record (error code {error})")
            offsets[ids[name]][partition] += 1
            changed = {ids[name]: {partition: offsets[ids[name]][partition]}}
    served = turns * CONSUMERS
    return {"cpu_us": (time.process_time() - cpu) / served * 1e6, "served": served}


if __name__ == "__main__":
    run(waiting_fetches)
