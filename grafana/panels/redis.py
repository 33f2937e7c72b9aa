"""The dashboard `redis`."""

from grafana.panel_types import (
    BAD,
    NEUTRAL,
    WARNING,
    Chart,
    Column,
    Dashboard,
    Events,
    Number,
    Panel,
    Ranking,
    Row,
    Source,
    bad_from,
    warning_from,
)
from grafana.panels.shared import CLUSTER, events_per_step, quantile, rate, stored_events_per_step
from grafana.panels.states import State, build_state_column
from grafana.queries import COPIES_IN_SYNC, HEARTBEAT, MEMORY_LIMIT

NO_MASTER = "No worker reports on Redis"
NO_REPLICA = "Redis has no replicas"
NO_VOTERS = "This installation has no voters"


def by_node(gauge: str) -> str:
    """Return the query for a gauge of each master."""
    return f"max by (node) (redbroker_redis_{gauge})"


ANY_WORKER = Source("absent(redbroker_redis_node_up)", "no worker reports on Redis")
IS_UP = "min by (node) (redbroker_redis_node_up)"
FULLNESS = (
    f"max by (node) ((redbroker_redis_memory_used_bytes - redbroker_redis_memory_evictable_bytes) / {MEMORY_LIMIT})"
)
FULLNESS_MAX = 0.85
FULLNESS_MEANS = "Of maxmemory, or else of the machine's memory. Keys of a cache that Redis may evict are not counted."
RESPONSE_S = by_node("answer_seconds")
COMMANDS = rate("redbroker_redis_commands_total", "node")
SAVING_FAILS = " or ".join(f"redbroker_redis_{file}_ok == 0" for file in ("aof", "aof_rewrite", "snapshot"))
VOTER_IS_UP = "max by (voter, address) (redbroker_quorum_voter_up)"

REJECTING_MASTERS = Number(
    "Masters that reject writes", "short", f"sum({by_node('rejects_writes')})", bad_from(1), CLUSTER
)
FULLEST_MASTER = Number("Fullest Redis master", "percentunit", f"max({FULLNESS})", bad_from(FULLNESS_MAX), CLUSTER)

# A master that loads its data is not up either, but it says why it rejects writes.
DOWN = f"{IS_UP} == 0 unless {by_node('rejects_writes')} == 1"
STATES = [
    State("down", BAD, DOWN),
    State("full", BAD, 'redbroker_redis_rejects_writes{reason="memory"} == 1'),
    State("rejects writes", BAD, f"{by_node('rejects_writes')} == 1"),
    State("cannot save", BAD, SAVING_FAILS),
    State("almost full", BAD, f"{FULLNESS} >= {FULLNESS_MAX}"),
    State("replica missing", WARNING, f"{by_node('replicas_counted')} > {by_node('replicas')}"),
    State(
        "unknown",
        WARNING,
        f"{IS_UP} unless {by_node('memory_used_bytes')}"
        " or redbroker_redis_memory_used_bytes and on (instance) redbroker_observation_age_seconds > 60",
    ),
]
MASTERS = Ranking(
    "Masters, the worst first",
    {"node": "Master"},
    [
        build_state_column("node", IS_UP, STATES),
        Column("Memory used", "percentunit", FULLNESS, bad_from(FULLNESS_MAX)),
        Column("Memory in bytes", "bytes", by_node("memory_used_bytes")),
        Column("Response time", "s", RESPONSE_S, warning_from(0.5)),
        Column("Commands", "ops", COMMANDS),
        Column("Replicas", "short", by_node("replicas")),
        Column("Replica lag", "bytes", by_node("replica_lag_bytes")),
        Column("Running for", "s", by_node("uptime_seconds")),
    ],
    ANY_WORKER,
    NO_MASTER,
    description=f"Memory used: {FULLNESS_MEANS} A master is unknown while its worker is down, or has old values.",
    height=7,
)

MASTER_PANELS: list[Panel] = [
    Chart("Memory used", "percentunit", {"{{node}}": FULLNESS}, FULLNESS_MEANS, empty=NO_MASTER),
    Chart("Redis response time", "s", {"{{node}}": RESPONSE_S}, empty=NO_MASTER),
    Chart("Commands", "ops", {"{{node}}": COMMANDS}, empty=NO_MASTER),
    Chart(
        "Network",
        "Bps",
        {
            "{{node}} in": rate("redbroker_redis_received_bytes_total", "node"),
            "{{node}} out": rate("redbroker_redis_sent_bytes_total", "node"),
        },
        top=3,
        empty=NO_MASTER,
    ),
    Events("Redis redirects and errors", {"{{error}}": events_per_step("redbroker_redis_refusals_total", "error")}),
    Events("Lost connections", {"{{instance}}": events_per_step("redbroker_redis_connections_lost_total", "instance")}),
]
REPLICA_PANELS: list[Panel] = [
    Chart(
        "Replicas",
        "short",
        {"{{node}} connected": by_node("replicas"), "{{node}} expected": by_node("replicas_counted")},
        lowest_first=True,
        top=3,
        empty=NO_MASTER,
    ),
    Chart(
        "Replica lag",
        "bytes",
        {"{{replica}}": "max by (replica) (redbroker_redis_replica_lag_bytes)"},
        empty=NO_REPLICA,
    ),
    Chart(
        "Replication wait, p99",
        "s",
        {"{{instance}}": quantile(0.99, "redbroker_replication_wait_seconds", "instance")},
        empty="No write has waited for a replica",
    ),
    Events("Timed-out replication waits", {"waits": events_per_step("redbroker_replication_waits_short_total")}),
]
FILE_PANELS: list[Panel] = [
    Chart(
        "Size of the append-only file",
        "bytes",
        {"{{node}}": by_node("aof_bytes")},
        empty="Redis has no append-only file",
    ),
    Events(
        "Delayed fsyncs",
        {"{{node}}": stored_events_per_step("redbroker_redis_aof_delayed_fsyncs", "node")},
        "Writes that have waited for the disk.",
    ),
]
VOTER_PANELS: list[Panel] = [
    Ranking(
        "Voters up",
        {"voter": "Voter", "address": "Address"},
        [
            build_state_column(
                "voter, address",
                VOTER_IS_UP,
                [
                    State("down", BAD, f"{VOTER_IS_UP} == 0"),
                    State("no leader", BAD, f"{VOTER_IS_UP} and on () max(redbroker_quorum_leader) < 0"),
                    State("behind", WARNING, f"{VOTER_IS_UP} and on (voter) {HEARTBEAT} > 10"),
                ],
            ),
            Column("Last heartbeat", "s", f"{HEARTBEAT} + on (voter) group_right () 0 * {VOTER_IS_UP}"),
        ],
        ANY_WORKER,
        NO_VOTERS,
        height=6,
    ),
    Chart(
        "Copies in sync",
        "short",
        {"shard {{shard}}": COPIES_IN_SYNC, "minimum": "max(redbroker_quorum_copies_min)"},
        lowest_first=True,
        empty=NO_VOTERS,
    ),
    Events("Elections", {"shard {{shard}}": stored_events_per_step("redbroker_quorum_elections_total", "shard")}),
]

DASHBOARD = Dashboard(
    "Is a Redis master down, full or slow?",
    [
        Number("Masters down", "short", f"count({DOWN})", bad_from(1), ANY_WORKER),
        REJECTING_MASTERS,
        FULLEST_MASTER,
        Number("Slowest response", "s", f"max({RESPONSE_S})", NEUTRAL, CLUSTER),
        MASTERS,
    ],
    [
        Row("Memory and load", MASTER_PANELS),
        Row("Replicas", REPLICA_PANELS, is_folded=True),
        Row("Append-only file", FILE_PANELS, is_folded=True),
        Row("Voters", VOTER_PANELS, is_folded=True),
    ],
)
