"""A Kafka client of `make containers`; it runs in a container or on this machine.

create BOOTSTRAP TOPIC        creates the topic with six partitions
write BOOTSTRAP TOPIC KEY     sends the numbers from 0 under one key until standard input ends, then prints one
                              JSON object: how many were sent, what failed, the longest pause
read BOOTSTRAP TOPIC COUNT    reads that many records and prints {key: [number, …]}
"""

import json
import sys
import threading
import time

from examples.clients import TIMEOUT_S, Consuming, Producing, create_topic, leaders


def create(bootstrap: str, topic: str) -> None:
    """Create the topic."""
    create_topic(bootstrap, topic, 6)


def write(bootstrap: str, topic: str, key: str) -> None:
    """Send 200 records per second, with at most 100 unacknowledged."""
    producing = Producing(bootstrap, topic)
    ended = threading.Thread(target=sys.stdin.read, daemon=True)
    ended.start()
    while ended.is_alive():
        producing.send(key.encode(), str(producing.sent).encode(), int(time.time() * 1_000))
        producing.wait_until_unanswered(100)
        time.sleep(0.005)
    producing.close()
    print(json.dumps({"sent": producing.sent, "errors": producing.errors, "pause_s": producing.longest_pause_s}))


def read(bootstrap: str, topic: str, count: str) -> None:
    """Read from the start; stop early only if no records arrive."""
    consuming = Consuming(bootstrap, topic, len(leaders(bootstrap, topic)))
    deadline = time.monotonic() + TIMEOUT_S
    while consuming.count < int(count) and time.monotonic() < deadline:
        time.sleep(0.1)
    time.sleep(1)  # duplicates would arrive now
    consuming.close()
    print(json.dumps({key.decode(): [int(value) for value in each] for key, each in consuming.values.items()}))


if __name__ == "__main__":
    {"create": create, "write": write, "read": read}[sys.argv[1]](*sys.argv[2:])
