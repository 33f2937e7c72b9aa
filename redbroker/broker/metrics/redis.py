"""Metrics of the Redis masters, from their INFO: memory, load, persistence and replicas."""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.metrics import Text, format_labels

if TYPE_CHECKING:
    from redbroker.engine.health.status import MasterStatus

# By the field of INFO: the name of the metric without `redbroker_redis_`, and its help text.
GAUGES = {
    "used_memory": ("memory_used_bytes", "Used memory."),
    "maxmemory": ("memory_max_bytes", "maxmemory. 0: no limit."),
    "total_system_memory": ("memory_system_bytes", "Memory of the machine."),
    "mem_fragmentation_ratio": ("memory_fragmentation_ratio", "Resident memory divided by used memory."),
    "connected_clients": ("clients", "Client connections."),
    "connected_slaves": ("replicas", "Connected replicas."),
    "aof_current_size": ("aof_bytes", "Size of the append-only file."),
    "aof_delayed_fsync": ("aof_delayed_fsyncs", "Writes that were delayed by an fsync."),
    "latest_fork_usec": ("last_fork_microseconds", "Duration of the last fork."),
    "uptime_in_seconds": ("uptime_seconds", "Time since the server has started."),
}
COUNTERS = {
    "total_commands_processed": ("commands_total", "Processed commands."),
    "total_net_input_bytes": ("received_bytes_total", "Received bytes."),
    "total_net_output_bytes": ("sent_bytes_total", "Sent bytes."),
    "evicted_keys": ("evicted_keys_total", "Evicted keys. With an allkeys-… policy, records are lost."),
    "total_error_replies": ("error_replies_total", "Commands that returned an error."),
    "used_cpu_user": ("cpu_user_seconds_total", "User CPU time."),
}
PERSISTENCE_STATUSES = {
    "aof_ok": ("aof_last_write_status", "write to the append-only file"),
    "aof_rewrite_ok": ("aof_last_bgrewrite_status", "rewrite of the append-only file"),
    "snapshot_ok": ("rdb_last_bgsave_status", "snapshot"),
}
"""By the name of the metric: the field of INFO, and what has succeeded if it is "ok"."""
REPLICA = re.compile(r"ip=(?P<ip>[^,]+),port=(?P<port>\d+),.*offset=(?P<offset>\d+)")


def write_masters(
    text: Text, masters: Mapping[str, MasterStatus | None], owned: Collection[str], rejections: Mapping[str, str]
) -> None:
    """Append for each Redis master whether it responds and accepts writes, and for some the details of INFO.

    `owned` has the addresses of the masters whose details this worker exports; other workers export the rest. In
    `masters`, one that has not responded is None. `rejections` has the reason for each master that rejects writes.
    """
    reachable = {address: master for address, master in masters.items() if master is not None}
    text.gauge(
        "redbroker_redis_node_up",
        "1 if the master responded to this worker.",
        [(format_labels(node=address), int(address in reachable)) for address in masters],
    )
    rejects_writes = []
    for address in masters:
        if address in rejections:
            rejects_writes.append((format_labels(node=address, reason=rejections[address]), 1))
        else:
            rejects_writes.append((format_labels(node=address), 0))
    text.gauge(
        "redbroker_redis_rejects_writes",
        "1 if the master rejects all writes, or is so full that RedBroker rejects records, with the reason.",
        rejects_writes,
    )
    text.gauge(
        "redbroker_redis_answer_seconds",
        "Response time of INFO, including the time in the queue.",
        [(format_labels(node=address), master.seconds) for address, master in reachable.items()],
    )
    _append_infos(text, {address: reachable[address].info for address in owned if address in reachable})


def _append_infos(text: Text, infos: Mapping[str, Mapping[str, str]]) -> None:
    """Append the memory, load, replicas and persistence of masters. `infos` has the INFO of each, by its address."""
    labels = {address: format_labels(node=address) for address in infos}
    for field, (name, help_text) in (GAUGES | COUNTERS).items():
        values = [(labels[address], float(info[field])) for address, info in infos.items() if field in info]
        append_metric = text.counter if field in COUNTERS else text.gauge
        append_metric(f"redbroker_redis_{name}", help_text, values)
    replica_lags = []
    for address, info in infos.items():
        for replica, offset in parse_replica_offsets(info).items():
            lag_bytes = max(0, int(info.get("master_repl_offset", 0)) - offset)
            replica_lags.append((format_labels(node=address, replica=replica), lag_bytes))
    text.gauge("redbroker_redis_replica_lag_bytes", "Bytes that the replica is behind.", replica_lags)
    for name, (field, operation) in PERSISTENCE_STATUSES.items():
        successes = [(labels[address], int(info.get(field, "ok") == "ok")) for address, info in infos.items()]
        text.gauge(f"redbroker_redis_{name}", f"1 if the last {operation} succeeded.", successes)


def parse_replica_offsets(info: Mapping[str, str]) -> dict[str, int]:
    """Return the offset that each connected replica has acknowledged, by its address, from the INFO of a master."""
    offsets = {}
    for name, value in info.items():
        match = REPLICA.search(value) if name.startswith("slave") else None
        if match:
            offsets[f"{match['ip']}:{match['port']}"] = int(match["offset"])
    return offsets


class CopyCounts(NamedTuple):
    """How many copies a partition has in Redis, with its master."""

    in_sync: int
    """0 if it has no master."""
    expected: int
    required: int
    """With fewer in sync, acks=all is rejected."""


def write_kafka_health(text: Text, copy_counts: Iterable[CopyCounts], *, is_controller: bool) -> None:
    """Append Kafka's health metrics. `copy_counts` has an entry for each partition that this worker leads."""
    partitions = list(copy_counts)
    text.gauge(
        "kafka_server_replicamanager_underreplicatedpartitions",
        "Partitions with a missing copy.",
        sum(copies.in_sync < copies.expected for copies in partitions),
    )
    text.gauge(
        "kafka_server_replicamanager_underminisrpartitioncount",
        "Partitions that reject acks=all: too few copies are in sync.",
        sum(copies.in_sync < copies.required for copies in partitions),
    )
    text.gauge(
        "kafka_controller_kafkacontroller_offlinepartitionscount",
        "Partitions without a Redis master.",
        sum(copies.in_sync == 0 for copies in partitions),
    )
    text.gauge(
        "kafka_controller_kafkacontroller_activecontrollercount",
        "1 if this worker is the controller.",
        int(is_controller),
    )
