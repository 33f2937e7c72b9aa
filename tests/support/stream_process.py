"""An app that counts words, for tests that kill, pause or replace its processes.

`python -m tests.support.stream_process URL` runs it until SIGTERM. `a_process` can run other modules, too.
"""

import contextlib
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from redbroker import Connection, RedBroker
from redbroker.engine.log.log import Read, ReadResult
from redbroker.wire.records import iter_records

SESSION_MS = 1_000


def word_count(storage: str | Connection | None = None, **settings: Any) -> RedBroker:
    """Count the words of `lines`. Each word changes the table `counts`."""
    app = RedBroker(storage, application_id="words", session_timeout_ms=SESSION_MS, **settings)
    lines = app.stream("lines", partitions=3)
    app.topic("counts", key=str, value=int, partitions=2)
    lines.flat_map(lambda line: line.split()).group_by(lambda word: word).count(store="counts").to("counts")
    return app


async def counts(app: RedBroker) -> dict[str, list[int]]:
    """All values of each word in `counts`. They are 1, 2, 3 … if each word was counted exactly once."""
    engine = app.connection.engine
    found = defaultdict[str, list[int]](list)
    topic = engine.topics.get("counts")
    assert topic is not None
    for partition in range(topic.partitions):
        offset = 0
        while True:
            [result] = await engine.log.read([Read(topic, partition, offset, 1 << 24)], max_bytes=1 << 24)
            assert isinstance(result, ReadResult), result
            if not result.batches:
                break
            offset = result.batches[-1].next_offset
            for stored in result.batches:
                for record in iter_records(stored.batch):
                    found[(record.key or b"").decode()].append(int(record.value or b""))
    return dict(found)


class StreamProcess:
    """One process of the app."""

    def __init__(self, url: str, module: str = "tests.support.stream_process") -> None:
        words = [sys.executable, "-m", module, url]
        self.process = subprocess.Popen(words, cwd=Path(__file__).parents[2])

    def send_signal(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def a_process(url: str) -> Iterator[StreamProcess]:
    """Run one until the end of the block."""
    running = StreamProcess(url)
    try:
        yield running
    finally:
        running.kill()


if __name__ == "__main__":
    word_count(sys.argv[1]).run()
