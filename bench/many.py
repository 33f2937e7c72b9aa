"""The workloads with many partitions, many consumers of one topic, and many connections."""

from __future__ import annotations

import time
from typing import Any

from bench.contenders import BASELINE, Contender
from bench.kafka import KAFKA
from bench.runs import Sample, Samples, Sizes, Workload, run_client
from bench.servers import resident_megabytes

PARTITIONS = (100, 1_000, 5_000)
CONSUMERS = (1, 4, 16)
COMPARED = (KAFKA, "valkey", "dev")


def partitions(contender: Contender, sizes: Sizes) -> Samples:
    """Create more and more partitions in a new server. Then measure it without clients."""
    with contender.start() as running:
        load: dict[str, Any] = {"partitions": PARTITIONS, "seconds": 2 * sizes.window_seconds}
        found, _ = run_client("many_partitions", running, bootstrap=running.bootstrap, **load)
        running.settle()
        cpu, began = sum(running.cpu().values()), time.monotonic()
        time.sleep(2 * sizes.window_seconds)
        share = (sum(running.cpu().values()) - cpu) / (time.monotonic() - began)
        memory = sum(map(resident_megabytes, running.pids.values()))
    return {
        **{f"metadata_{count}": Sample(found["metadata_ms"][str(count)]) for count in PARTITIONS},
        "partitions_stall": Sample(found["stall_ms"]),
        "partitions_create": Sample(found["create_ms"]),
        "partitions_idle": Sample(100 * share),
        "partitions_memory": Sample(memory),
    }


def fan_out(contender: Contender, sizes: Sizes) -> Samples:
    """Let more and more consumers follow one partition, at 10 MB/s."""
    samples: Samples = {}
    load: dict[str, Any] = {"records": 100, "record_bytes": 1024, "seconds": sizes.window_seconds}
    with contender.run() as running:
        for consumers in CONSUMERS:
            to = {"bootstrap": running.bootstrap, "topic": f"fan-out-{consumers}", "consumers": consumers}
            found, cpu = run_client("fan_out", running, **to, **load)
            servers_us = sum(us for role, us in cpu.items() if role != "client")
            samples[f"fan_out_{consumers}"] = Sample(servers_us, cpu)
            samples["fan_out_p99"] = Sample(found["p99_ms"])
    return samples


def waiting(contender: Contender, sizes: Sizes) -> Samples:
    """Let consumers with sessions, and with several topics, wait for single records."""
    samples: Samples = {}
    with contender.run() as running:
        for name, topics, session in (("waiting_session", 1, True), ("waiting_topics", 3, False)):
            load = {"topics": topics, "session": session, "seconds": 2 * sizes.window_seconds}
            _, cpu = run_client("waiting_fetches", running, bootstrap=running.bootstrap, topic=name, **load)
            samples[name] = Sample(sum(us for role, us in cpu.items() if role != "client"), cpu)
    return samples


def connections(contender: Contender, sizes: Sizes) -> Samples:
    """Open many connections."""
    with contender.run() as running:
        found, cpu = run_client(
            "connections", running, bootstrap=running.bootstrap, count=int(1_500 * sizes.window_seconds)
        )
    return {"connections": Sample(found["connections_per_s"], cpu)}


MANY = (
    Workload(
        partitions,
        (
            *(f"metadata_{count}" for count in PARTITIONS),
            "partitions_stall", "partitions_create", "partitions_idle", "partitions_memory",
        ),
        COMPARED,
        warm=False,
        once=True,
    ),
    Workload(fan_out, (*(f"fan_out_{consumers}" for consumers in CONSUMERS), "fan_out_p99"), COMPARED),
    Workload(waiting, ("waiting_session", "waiting_topics"), COMPARED),
    Workload(connections, ("connections",), (BASELINE, *COMPARED)),
)  # fmt: skip
