"""Downloads from the bucket what a worker loads for raw_consume.py, at the same rate, but without RedBroker."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from obstore.store import S3Store

from bench.clients import PARTITIONS, run
from bench.clients.raw_consume import RECORDS_PER_S

PART_BYTES = 4 * 1024 * 1024
"""What a worker loads with one request."""


def read_parts(store: S3Store, parts: list[tuple[str, int]], interval_s: float, seconds: float) -> None:
    """Read one part in each interval. A part is the path of an object, and a position in it."""
    due_s = time.perf_counter()
    for path, start in itertools.islice(itertools.cycle(parts), round(seconds / interval_s)):
        store.get_range(path, start=start, length=PART_BYTES)
        due_s += interval_s
        time.sleep(max(0.0, due_s - time.perf_counter()))


def download(url: str, config: Any, record_bytes: int, seconds: float) -> dict[str, Any]:
    """Run one reader for each partition. `config` has the address and the credentials of the S3 server."""
    store = S3Store.from_url(url, config=config, client_options={"allow_http": True})
    parts = []
    for metadata in store.list().collect():
        parts += [(metadata["path"], index * PART_BYTES) for index in range(metadata["size"] // PART_BYTES)]
    if len(parts) < PARTITIONS:
        raise RuntimeError(f"the bucket has only {len(parts)} whole parts")
    interval_s = PART_BYTES / (RECORDS_PER_S * record_bytes)
    share = len(parts) // PARTITIONS
    with ThreadPoolExecutor(PARTITIONS) as pool:
        readers = [pool.submit(read_parts, store, parts[n * share :], interval_s, seconds) for n in range(PARTITIONS)]
        for reader in readers:
            reader.result()
    return {}


if __name__ == "__main__":
    run(download)
