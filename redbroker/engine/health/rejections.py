"""Why a Redis master rejects all writes: the reasons, and what helps. `Storage.rejections` finds them."""

import re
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
    "busy": Rejection("it runs a slow script or command", "wait, or end a script with SCRIPT KILL"),
    "connections": Rejection(
        "it has reached its limit of connections",
        f"close other clients, or raise maxclients {IN_SETTINGS}",
    ),
    "protected-mode": Rejection(
        "it runs in protected mode, which admits only its own machine",
        "give Redis a password (requirepass), and set storage_password_file",
    ),
    "cluster": Rejection("cluster_state is not ok", "redis-cli --cluster check HOST:PORT"),
}
"""The reasons by name. Metrics have the name."""
CONNECTION_REJECTIONS = {
    "loading": re.compile(r"\bLOADING\b"),
    "busy": re.compile(r"\bBUSY\b"),
    "connections": re.compile(r"(max(imum)? (number of|concurrent)|too many) (clients|connections)", re.IGNORECASE),
    "protected-mode": re.compile(r"\bDENIED .*protected mode"),
}
"""The words of a server that serves no new connection, whatever its login is, by key of `REJECTIONS`."""
LASTING_REJECTIONS = ("connections", "protected-mode")
"""Those of them that do not end by themselves, and that spare the open connections."""


def find_connection_rejection(message: str) -> str | None:
    """Return the key in `CONNECTION_REJECTIONS` for an error of Redis, or for a message that quotes it; or None."""
    for reason, words in CONNECTION_REJECTIONS.items():
        if words.search(message):
            return reason
    return None


def parse_rejection_reason(reply: str) -> str | None:
    """Return the key in `REJECTIONS` for an error of Redis or a reply to CLUSTER INFO; None if it shows none."""
    error_code = reply.removeprefix("ERR ").partition(" ")[0]  # a proxy may put "ERR" before the code
    if error_code == "MISCONF":
        return "snapshot" if " RDB " in reply else "append-only-file"
    if "cluster_state:fail" in reply:
        return "cluster"
    if error_code == "MASTERDOWN":
        return "replica"
    reasons = {"OOM": "memory", "NOREPLICAS": "replicas", "READONLY": "replica"}
    return reasons.get(error_code) or find_connection_rejection(reply)
