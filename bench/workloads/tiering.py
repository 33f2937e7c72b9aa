"""The workload with tiered storage: a worker, and an S3 server on this machine."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from typing import Any

from bench.contenders import Contender, worker_on
from bench.runs import Sample, Samples, Sizes, Workload, run_client
from tests.support.s3 import S3Server

RECORD_BYTES = 1_024
TURNS = 3
SETTINGS = {
    "REDBROKER_RECENT_BYTES_MAX": "0",  # otherwise the worker sends some records from its memory
    "REDBROKER_RETENTION_CHECK_MS": "500",
    "REDBROKER_TIER_UPLOAD_MS": "1000",
}


def tiering(contender: Contender, sizes: Sizes) -> Samples:
    """Copy a topic to the bucket, read it from there, and measure what other clients notice.

    The floor is what they notice if another process downloads as much, because the S3 server shares the cores.
    """
    hot: dict[str, Any] = {"consumers": 1, "records": 1, "record_bytes": 100, "seconds": 2 * sizes.window_seconds}
    with (
        contender.storage() as storage,
        S3Server() as s3,
        worker_on(storage, {**s3.environment, **SETTINGS, "REDBROKER_TIER_URL": s3.url}) as running,
    ):
        to: dict[str, Any] = {"bootstrap": running.bootstrap}
        old = {**to, "topic": "old", "records": 2 * sizes.records_1k}
        old |= run_client("tiered", running, **old, storage=storage.storage_url, record_bytes=RECORD_BYTES)[0]
        read, cpu = run_client("consume", running, **old)
        bucket = {"url": s3.url, "config": s3.environment, "record_bytes": RECORD_BYTES}
        topic_numbers = itertools.count()

        def measure_p99_ms() -> float:
            result, _ = run_client("fan_out", running, **to, topic=f"hot-{next(topic_numbers)}", **hot)
            return float(result["p99_ms"])

        def measure_beside(client: str, arguments: dict[str, Any]) -> float:
            with ThreadPoolExecutor(1) as pool:
                load = pool.submit(run_client, client, running, **arguments, seconds=hot["seconds"] + 2)
                p99_ms = measure_p99_ms()
                load.result()
            return p99_ms

        measure_p99_ms()  # a warm-up: right after the bulk load, latencies vary most
        alone_ms = []
        reading_ms = []
        downloading_ms = []
        for _ in range(TURNS):
            reading_ms.append(measure_beside("raw_consume", old))
            alone_ms.append(measure_p99_ms())
            downloading_ms.append(measure_beside("floors.download", bucket))
    return {
        "tier_consume": Sample(read["records_per_s"] * RECORD_BYTES / 1e6, cpu),
        "tier_hot_p99": Sample(median(reading_ms) / median(alone_ms)),
        "tier_hot_p99_floor": Sample(median(downloading_ms) / median(alone_ms)),
        "tier_hot_p99_before": Sample(median(alone_ms)),
    }


ALL = (Workload(tiering, ("tier_consume", "tier_hot_p99", "tier_hot_p99_floor", "tier_hot_p99_before")),)
