"""Why a Redis master rejects all writes: the reasons, and what helps. `Storage.rejections` finds them."""

from __future__ import annotations

from typing import NamedTuple

REJECTS_ALL = "it rejects all writes: no record, commit or topic can be stored"
"""The consequence of each rejection, for messages."""


class Rejection(NamedTuple):
    """One reason. `cause` follows the name of the server."""

    cause: str
    fix: str


FREE_MEMORY_FIX = (
    "lower retention.ms or use `redbroker topic trim`, but not for topics of queues, retries or streams, which would"
    " lose unfinished work"
)
"""How to free memory."""
IN_SETTINGS = "in the configuration of Redis, or in the provider's console"
REJECTIONS = {
    "snapshot": Rejection(
        "its last snapshot has failed",
        "free space on its disk, or repair its folder (its log has the error), then BGSAVE. To accept writes until"
        f" then, set stop-writes-on-bgsave-error no {IN_SETTINGS}",
    ),
    "append-only-file": Rejection(
        "it cannot write its append-only file", "free space on its disk, or repair it (its log has the error)"
    ),
    "memory": Rejection(
        "its memory is full (`redbroker memory` shows with what)",
        f"raise maxmemory, or {FREE_MEMORY_FIX}",
    ),
    "replicas": Rejection(
        "fewer replicas than min-replicas-to-write are connected and reply in time",
        f"start the missing replicas, or set min-replicas-to-write 0 {IN_SETTINGS}",
    ),
    "replica": Rejection(
        "it is a replica",
        "name its master in storage_url. If there is none any more: with voters, `redbroker cluster status` says how"
        " to continue; otherwise REPLICAOF NO ONE",
    ),
    "loading": Rejection("it still loads its data", "wait: its log shows the progress"),
    "cluster": Rejection("cluster_state is not ok", "redis-cli --cluster check HOST:PORT"),
}
"""The reasons by name. Metrics have the name."""


def parse_rejection_reason(reply: str) -> str | None:
    """Return the key in `REJECTIONS` for an error of Redis or a reply to CLUSTER INFO; None if it shows none."""
    error_code = reply.removeprefix("ERR ").partition(" ")[0]  # a proxy may put "ERR" before the code
    if error_code == "MISCONF":
        return "snapshot" if " RDB " in reply else "append-only-file"
    if "cluster_state:fail" in reply:
        return "cluster"
    if error_code == "MASTERDOWN" or reply.startswith("is a replica"):  # the latter is from `read_master_ids`
        return "replica"
    reasons = {"OOM": "memory", "NOREPLICAS": "replicas", "READONLY": "replica", "LOADING": "loading"}
    return reasons.get(error_code)
