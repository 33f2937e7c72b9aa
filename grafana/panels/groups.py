"""The dashboard `groups`. It ranks by time, because a lag in records can be a second or a day."""

from grafana.panel_types import (
    BAD,
    GOOD,
    NEUTRAL,
    WARNING,
    Chart,
    Column,
    Dashboard,
    Events,
    Link,
    Number,
    Ranking,
    Row,
    Word,
    warning_from,
)
from grafana.panels.shared import (
    ACCEPTED,
    ALL_OUT,
    CLUSTER,
    GROUP,
    GROUP_PARTITION,
    KEEPS_UP_S,
    ONLY_WORKERS,
    RECORDS_PER_S,
    TOO_LATE,
    consumed_records,
    rate,
    stored_events_per_step,
    while_redis_responds,
)
from grafana.problem_queries import LATE_WORK, select

WAIT_S = f"max by (group) (redbroker_group_due_seconds{{{GROUP}}})"
DUE = f"max by (group) (redbroker_group_due_records{{{GROUP}}})"
LAG = f"max by ({GROUP_PARTITION}) (redbroker_group_lag_records{{{GROUP}}})"
HANDLED = f"sum by (group) ({consumed_records(GROUP)})"
MEMBERS = f"max by (group) (redbroker_group_members{{{GROUP}}} or 0 * {LAG})"
REBALANCES = stored_events_per_step(f"redbroker_group_epoch{{{GROUP}}}", "group")
UNACCEPTED_WAIT_S = f"({WAIT_S} unless on (group) {ACCEPTED})"
BEHIND = f"{UNACCEPTED_WAIT_S} >= {KEEPS_UP_S} or group by (group) ({select(LATE_WORK, GROUP)}) and {WAIT_S}"
# In records, because the wait also grows while a group works off records that were all sent at once.
GROWTH = f"(deriv({DUE}[2m:10s]) and {WAIT_S} >= {KEEPS_UP_S})"

TRENDS = [
    (Word("keeps up", GOOD), f"{WAIT_S} < {KEEPS_UP_S}"),
    (Word("accepted"), ACCEPTED),
    (Word("stands still", BAD), f"{GROWTH} unless {HANDLED} > 0"),
    (Word("catches up", GOOD), f"{GROWTH} < 0"),
    (Word("falls behind", WARNING), f"{GROWTH} > 0"),
    (Word("stays behind", WARNING), GROWTH),
]
STATES = [
    (Word("no members", WARNING), f"{MEMBERS} == 0 and {UNACCEPTED_WAIT_S} >= {KEEPS_UP_S}"),
    (Word("no members"), f"{MEMBERS} == 0"),
    (Word("stable"), f'redbroker_group_state{{state="Stable", {GROUP}}}'),
    (Word("rebalances", WARNING), f"redbroker_group_state{{{GROUP}}}"),
]


def name_cases(title: str, cases: list[tuple[Word, str]]) -> Column:
    """Return a column with the word of the first query that has a result for the group."""
    codes = [f"{code} * group by (group) ({query})" for code, (_, query) in enumerate(cases)]
    return Column(title, "none", " or ".join(codes), words={code: word for code, (word, _) in enumerate(cases)})


GROUPS = Ranking(
    "Groups, the furthest behind first",
    {"group": "Group"},
    [
        Column("Behind by", "s", WAIT_S, TOO_LATE),
        name_cases("Trend", TRENDS),
        Column("Caught up in", "s", f"{DUE} / -({GROWTH} < 0)"),
        Column("Records due", "short", DUE),
        Column("Handled", RECORDS_PER_S, HANDLED),
        name_cases("State", STATES),
        Column("Members", "short", MEMBERS),
    ],
    CLUSTER,
    empty="There are no groups",
    link=Link("groups", {"group": "group"}),
    description="Behind by: the longest wait of a record that is due. Trend: of the last two minutes. Accepted: its"
    " problem is harmless or dismissed. Click a group for its details.",
    height=11,
)
PARTITIONS = Ranking(
    "Partitions with a lag, the oldest first",
    {"topic": "Topic", "partition": "Partition", "group": "Group"},
    [
        Column("Oldest record", "s", f"redbroker_group_lag_seconds{{{GROUP}}} and on ({GROUP_PARTITION}) {LAG} > 0"),
        Column("Lag in records", "short", LAG),
        Column("Handled", RECORDS_PER_S, consumed_records(GROUP)),
    ],
    CLUSTER,
    empty="No partition has a lag",
    link=Link("topics", {"topic": "topic"}),
    description="All that is not committed, also if it is not due. The partition -1 stands for a whole topic.",
    height=8,
)
GROUP_REQUESTS = 'api=~"JoinGroup|SyncGroup|Heartbeat|LeaveGroup|OffsetCommit|(Consumer|Share)GroupHeartbeat"'

DASHBOARD = Dashboard(
    "Which groups are behind, by how much time, and are they catching up?",
    [
        Number("Groups behind", "short", f"count({BEHIND})", warning_from(1), CLUSTER),
        Number("Longest wait of a record", "s", f"max({UNACCEPTED_WAIT_S})", TOO_LATE, CLUSTER),
        Number("Records due", "short", f"sum({DUE})", NEUTRAL, CLUSTER),
        Number("Handled", RECORDS_PER_S, f"sum({HANDLED})", NEUTRAL, CLUSTER),
        Number("Groups", "short", f"count({WAIT_S})", NEUTRAL, CLUSTER),
        GROUPS,
        Chart(
            "Time behind", "s", {"{{group}}": while_redis_responds(WAIT_S)}, "The longest wait of a record that is due."
        ),
        Chart("Records due by group", "short", {"{{group}}": while_redis_responds(DUE)}),
        Chart("Committed records per second", RECORDS_PER_S, {"{{group}}": HANDLED}, ALL_OUT),
    ],
    [
        Row(
            "Details of the chosen groups",
            [
                PARTITIONS,
                Chart("Lag by partition", "short", {"{{group}} {{topic}}:{{partition}}": LAG}),
                Chart("Members", "short", {"{{group}}": MEMBERS}, lowest_first=True),
                Events("Rebalances", {"{{group}}": REBALANCES}),
            ],
        ),
        Row(
            "Kafka clients",
            [
                Chart(
                    "Group requests to workers",
                    "reqps",
                    {"{{api}}": rate("redbroker_requests_total", "api", GROUP_REQUESTS)},
                    ONLY_WORKERS,
                ),
            ],
            is_folded=True,
        ),
    ],
)
