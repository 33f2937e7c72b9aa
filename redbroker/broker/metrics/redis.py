"""Metrics of the Redis masters, from their INFO: memory, load, persistence and replicas."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from redbroker.metrics import Text, labelled

if TYPE_CHECKING:
    from redbroker.engine.health.status import MasterStatus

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
FILES = {
    "aof_ok": ("aof_last_write_status", "write to the append-only file"),
    "aof_rewrite_ok": ("aof_last_bgrewrite_status", "rewrite of the append-only file"),
    "snapshot_ok": ("rdb_last_bgsave_status", "snapshot"),
}
REPLICA = re.compile(r"ip=([^,]+),port=(\d+),.*offset=(\d+)")


def write_masters(
    text: Text, masters: Mapping[str, MasterStatus | None], owned: Collection[str], rejections: Mapping[str, str]
) -> None:
    """Append the metrics of the `owned` masters; of the others, only whether they respond and accept writes."""
    labels = {address: labelled(node=address) for address in masters}
    reachable = {address: master for address, master in masters.items() if master is not None}
    text.gauge(
        "redbroker_redis_node_up",
        "1 if the master responded to this worker.",
        [(labels[address], int(master is not None)) for address, master in masters.items()],
    )
    text.gauge(
        "redbroker_redis_rejects_writes",
        "1 if the master rejects all writes, with the reason.",
        [
            (labelled(node=at, reason=rejections[at]) if at in rejections else labels[at], int(at in rejections))
            for at in masters
        ],
    )
    text.gauge(
        "redbroker_redis_answer_seconds",
        "Response time of INFO, including the time in the queue.",
        [(labels[address], master.seconds) for address, master in reachable.items()],
    )
    infos = {address: reachable[address].info for address in owned if address in reachable}
    for field, (name, help_) in (GAUGES | COUNTERS).items():
        samples = [(labels[at], float(info[field])) for at, info in infos.items() if field in info]
        write = text.counter if field in COUNTERS else text.gauge
        write(f"redbroker_redis_{name}", help_, samples)
    text.gauge(
        "redbroker_redis_replica_lag_bytes",
        "Bytes that the replica is behind.",
        [
            (labelled(node=at, replica=replica), max(0, int(info.get("master_repl_offset", 0)) - offset))
            for at, info in infos.items()
            for replica, offset in replica_offsets(info).items()
        ],
    )
    for name, (field, help_) in FILES.items():
        samples = [(labels[at], int(info.get(field, "ok") == "ok")) for at, info in infos.items()]
        text.gauge(f"redbroker_redis_{name}", f"1 if the last {help_} succeeded.", samples)


def replica_offsets(info: Mapping[str, str]) -> dict[str, int]:
    """The offset that each connected replica has acknowledged, by its address."""
    found = [REPLICA.search(value) for name, value in info.items() if name.startswith("slave")]
    return {f"{each[1]}:{each[2]}": int(each[3]) for each in found if each}
