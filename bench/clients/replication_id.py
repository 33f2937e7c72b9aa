"""Measures how much slower the append script is because it calls INFO for the replication id.

It runs the script and a copy with a constant id, alternately. One batch per call is the worst case: usually, several
batches share a call. Results are medians, in percent: `cost` is the time on the server (INFO commandstats), and
`cost_of_calls` the time per call in a full pipeline.
"""

from __future__ import annotations

import statistics
import time
from typing import Any

import redis

from bench.clients import run
from bench.frames import one_record_batch
from redbroker.base.types import TopicPartition
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.scripts import script

TURNS = 8
PIPELINE = 500
TOPIC_ID = "0" * 32
ASKING = "local info = replication_info()\n"


def sources() -> dict[str, str]:
    """The script, and its copy without INFO."""
    asking = script("append").source.decode()
    if asking.count(ASKING) != 1:
        raise AssertionError("the append script calls INFO in another way now: update this copy")
    return {"asking": asking, "constant": asking.replace(ASKING, "local info = 'master_replid:' .. stored_rid\n")}


def replication_id(url: str, calls: int, batches: int, record_bytes: int) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    server = redis.Redis.from_url(url)
    keys = PartitionKeys("rb", TopicPartition("replication-id", 0))
    opened = script("open_partition")
    named = [getattr(keys, name) for name in opened.keys]
    server.eval(opened.source.decode(), len(named), *named, TOPIC_ID, 1, 0)
    append = script("append")
    names = [getattr(keys, name) for name in append.keys]
    batch = one_record_batch(b"x" * record_bytes)
    words = [*names, TOPIC_ID, 1, "", 86_400, 1_000, 0, 0, "0 0", 1, "", *[batch] * batches]
    shas = {name: server.script_load(source) for name, source in sources().items()}

    def turn(sha: str) -> tuple[float, float]:
        """(microseconds per call on the server, seconds per call)."""
        server.config_resetstat()
        began = time.perf_counter()
        for _ in range(calls // PIPELINE):
            pipeline = server.pipeline(transaction=False)
            for _ in range(PIPELINE):
                pipeline.evalsha(sha, len(names), *words)
            pipeline.execute()
        seconds = time.perf_counter() - began
        stats: Any = server.info("commandstats")
        server.xtrim(keys.log, 0, approximate=False)  # not DEL: the script rejects a missing log
        return stats["cmdstat_evalsha"]["usec_per_call"], seconds / calls

    on_server, of_calls, cpu = [], [], time.process_time()
    for number in range(TURNS + 1):
        order = ("asking", "constant") if number % 2 else ("constant", "asking")
        took = {name: turn(shas[name]) for name in order}
        if number:  # the first turn is the warm-up
            on_server.append(took["asking"][0] / took["constant"][0])
            of_calls.append(took["asking"][1] / took["constant"][1])
    served = 2 * calls * (TURNS + 1)
    return {
        "cost": (statistics.median(on_server) - 1) * 100, "cost_of_calls": (statistics.median(of_calls) - 1) * 100,
        "us": {name: round(each[0], 2) for name, each in took.items()},
        "cpu_us": (time.process_time() - cpu) / served * 1e6, "served": served,
    }  # fmt: skip


if __name__ == "__main__":
    run(replication_id)
