"""The report of a run: a timeline of faults and acknowledgements, the pauses per kind of fault, and the result.

It is one HTML file, which loads nothing from elsewhere.
"""

import html
from bisect import bisect_right
from collections import defaultdict
from dataclasses import dataclass, field
from statistics import median
from typing import Any

from tests.support.quorum import COPY_TIMEOUT_MS
from tests.system.faults import services
from tests.system.faults.history import read_history
from tests.system.faults.lossy import LOSSY_SETUPS
from tests.system.faults.place import PAYMENTS
from tests.system.faults.run import ALL, LOADS, ONE, SHARDS, Outcome, Plan

WIDTH = 1100
LEFT = 170
LANE = 15
PLOT = 110
CALLS = "calls"
PAUSES = 4
"""The number of pauses that are measured for each fault."""
HELD = "nothing lost, doubled or hidden of what acks=all acknowledged"
KEPT = "services have handled each record and job that is stored"
CURVES = (
    ("acks=all, records/s", ALL, "#15803d"),
    ("acks=1, records/s", ONE, "#2563eb"),
    ("committed, records/s", PAYMENTS, "#be185d"),
    ("services, calls/s", CALLS, "#15803d"),
)
COLOURS = {"worker": "#d97706", "master": "#dc2626", "replica": "#7c3aed", "failover": "#be185d"}
SILENT_S = 0.5 + COPY_TIMEOUT_MS / 1_000
VOTERS_LIMITS_S = {
    "kill-replica": 0.5,
    "restart-replica": 0.5,
    "pause-replica": SILENT_S,
    "isolate-replica": SILENT_S,
    "kill-master": 1.0,
    "restart-master": 1.0,
    "pause-master": SILENT_S,
    "isolate-master": SILENT_S,
    "flush-scripts": 0.5,
    "kill-voter": 0.5,
    "kill-leading-voter": 0.5,
    "pause-leading-voter": 0.5,
    "kill-two-voters": 0.5,
    "isolate-leading-voter": 0.5,
}
"""With voters, one of three copies may fail. These pauses are for both levels of acks."""
STYLE = """body{font:15px/1.5 system-ui,sans-serif;max-width:1140px;margin:2em auto;padding:0 1em;color:#1f2937}
table{border-collapse:collapse;margin:1em 0}td,th{padding:.25em .8em;border-bottom:1px solid #e5e7eb;text-align:right}
td:first-child,th:first-child{text-align:left}.good{color:#15803d}.bad{color:#b91c1c}svg{width:100%;height:auto}
code{background:#f3f4f6;padding:0 .3em}h1{margin-bottom:0}"""


@dataclass
class Made:
    """One fault: when it started and ended, and whether it was the only one."""

    name: str
    target: str
    began: float
    ended: float
    healed: float = 0.0
    alone: bool = True


@dataclass
class Timeline:
    """The parts of a history that the report needs."""

    seed: int = 0
    server: str = ""
    began: float = 0.0
    ended: float = 0.0
    node_timeout_s: float = 0.0
    voters: bool = False
    codes: dict[str, int | None] = field(default_factory=dict)
    faults: list[Made] = field(default_factory=list)
    acks: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    counts: dict[str, dict[int, int]] = field(default_factory=lambda: defaultdict(lambda: defaultdict(int)))


def timeline_of(operations: Any) -> Timeline:
    """Read the timeline of a history."""
    timeline = Timeline()
    open_: dict[int, Made] = {}
    round_: list[Made] = []
    for op in operations:
        match op["f"], op["type"]:
            case "run", _:
                timeline.began = op["at"]
                timeline.node_timeout_s = op["node_timeout_s"]
                timeline.seed = op["seed"]
                timeline.server = op["server"]
                timeline.voters = op.get("voters", False)
                timeline.server += " with voters" if timeline.voters else ""
            case "send", "ok":
                timeline.acks[f"{op['log']} {op['by']}"].append(op["at"])
                timeline.counts[op["log"].partition(":")[0]][int(op["at"])] += len(op["values"])
            case "service-call", "ok":
                timeline.counts[CALLS][int(op["at"])] += 1
            case "fault", "invoke":
                open_[op["id"]] = made = Made(op["name"], op["target"], op["at"], op["at"])
                round_.append(made)
            case "fault", "ok":
                open_[op["id"]].ended = op["at"]
            case "healed", _:
                for made in round_:
                    made.healed = op["at"]
                    made.alone = len(round_) == 1
                timeline.faults += round_
                round_ = []
            case "ended", _:
                timeline.ended = op["at"]
                timeline.codes = op["codes"]
    return timeline


def pause(times: list[float], began: float, until: float) -> float:
    """The longest time without an acknowledgement that overlaps a span, counted from its start."""
    at = max(0, bisect_right(times, began) - 1)
    longest = 0.0
    while at + 1 < len(times) and times[at] < until:
        longest = max(longest, times[at + 1] - max(times[at], began))
        at += 1
    return longest


def pauses(timeline: Timeline, made: Made) -> list[float | None]:
    """The longest pause of a writer in a partition: with acks=all, with acks=1, with transactions, and with acks=all
    after the repair. None if the run has no such writer.
    """
    end = max(made.ended, made.began + timeline.node_timeout_s) + 0.5

    def worst(topic: str) -> float | None:
        logs = [times for log, times in timeline.acks.items() if log.startswith(f"{topic}:")]
        return max((pause(times, made.began, end) for times in logs), default=None)

    after = [
        times[at] - made.healed
        for log, times in timeline.acks.items()
        if log.startswith(f"{ALL}:") and 0 < (at := bisect_right(times, made.healed)) < len(times)
    ]
    return [worst(ALL), worst(ONE), worst(PAYMENTS), max(after, default=None)]


def limit_of(timeline: Timeline, made: Made) -> float | None:
    """The maximum pause that a fault may cause with acks=1. None if it stops every copy or takes all memory.

    With voters, it is also the limit for acks=all, because writes continue without one of three copies.

    None for a paused worker, because its clients wait for their own request timeout, as with Kafka.
    None for the master of a pair without a cluster, because no replica is promoted.
    """
    if made.name == "kill-worker":
        return 3.0
    if made.name in ("reshard", "cancel-move"):
        return 2.0
    if timeline.voters:
        return VOTERS_LIMITS_S.get(made.name)
    if timeline.node_timeout_s and made.name in (
        "kill-master",
        "restart-master",
        "pause-master",
        "isolate-master",
        "failover",
        "failover-by-force",
    ):
        return timeline.node_timeout_s + 3.5
    return None


def drawing(timeline: Timeline) -> str:
    """The drawing: one line per kind of fault, and below it the acknowledged records per second."""
    names = sorted({made.name for made in timeline.faults})
    curves = [each for each in CURVES if each[1] in timeline.counts]
    span = max(1.0, timeline.ended - timeline.began)
    height = LANE * len(names) + len(curves) * (PLOT + 8) + 44

    def x(at: float) -> float:
        return LEFT + (WIDTH - LEFT - 10) * min(1.0, max(0.0, (at - timeline.began) / span))

    space = 'xmlns="http://www.w3.org/2000/svg"'
    parts = [f'<svg {space} viewBox="0 0 {WIDTH} {height}" font-size="11" font-family="system-ui">']
    for row, name in enumerate(names):
        y = 10 + row * LANE
        parts.append(f'<text x="{LEFT - 8}" y="{y + 10}" text-anchor="end">{name}</text>')
        parts.append(f'<line x1="{LEFT}" x2="{WIDTH - 10}" y1="{y + 7}" y2="{y + 7}" stroke="#eee"/>')
        colour = next((colour for word, colour in COLOURS.items() if word in name), "#2563eb")
        for made in timeline.faults:
            if made.name == name:
                wide = max(2.0, x(made.ended) - x(made.began))
                title = html.escape(f"{name} {made.target}: {made.ended - made.began:.1f} s")
                parts.append(
                    f'<rect x="{x(made.began):.1f}" y="{y + 2}" width="{wide:.1f}" height="10" fill="{colour}">'
                    f"<title>{title}</title></rect>"
                )
    top = 10 + LANE * len(names)
    for label, topic, colour in curves:
        counts = timeline.counts[topic]
        seconds = range(int(timeline.began), int(timeline.ended) + 1)
        highest = sorted(counts.values())[int(len(counts) * 0.98)] if counts else 1
        points = " ".join(
            f"{x(at + 0.5):.1f},{top + PLOT - (PLOT - 20) * min(1.0, counts.get(at, 0) / max(1, highest)):.1f}"
            for at in seconds
        )
        parts.append(f'<text x="{LEFT - 8}" y="{top + 30}" text-anchor="end">{label}</text>')
        parts.append(f'<text x="{LEFT - 8}" y="{top + 44}" text-anchor="end" fill="#6b7280">top: {highest}</text>')
        parts.append(f'<line x1="{LEFT}" x2="{WIDTH - 10}" y1="{top + PLOT}" y2="{top + PLOT}" stroke="#9ca3af"/>')
        parts.append(f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="1.2"/>')
        top += PLOT + 8
    step = next(each for each in (5, 10, 30, 60, 120, 300, 600, 3600) if span / each <= 16)
    for at in range(0, int(span) + 1, step):
        label = f"{at} s" if step < 60 else f"{at // 60} min"
        anchor = "middle" if x(timeline.began + at) < WIDTH - 30 else "end"
        parts.append(f'<text x="{x(timeline.began + at):.1f}" y="{top + 12}" text-anchor="{anchor}">{label}</text>')
    return "\n".join([*parts, "</svg>"])


def pauses_table(timeline: Timeline) -> tuple[str, list[str]]:
    """One row per kind of fault, and a sentence for each pause that was too long."""
    rows = []
    late = []
    kinds: dict[str, list[Made]] = defaultdict(list)
    for made in timeline.faults:
        kinds[made.name].append(made)
    for name, some in sorted(kinds.items()):
        alone = [made for made in some if made.alone]
        costs = [pauses(timeline, made) for made in alone]
        cells = [name, str(len(some)), str(len(alone))]
        for column in range(PAUSES):
            values = [found for cost in costs if (found := cost[column]) is not None]
            cells += [f"{median(values):.1f}", f"{max(values):.1f}"] if values else ["", ""]
        limit = limit_of(timeline, some[0])
        cells.append("" if limit is None else f"{limit:.1f}")
        measured = [(cost[0], "all") for cost in costs if timeline.voters and name != "kill-worker"]
        measured += [(cost[1], "1") for cost in costs]
        over = [(cost, acks) for cost, acks in measured if limit is not None and cost is not None and cost > limit]
        if over:
            longest, acks = max(over)
            late.append(f"{name}: {longest:.1f} s without acks={acks}, the limit is {limit:.1f} s")
        rows.append("<tr>" + "".join(f"<td>{cell}</td>" for cell in cells) + "</tr>")
    head = (
        "<tr><th>fault</th><th>made</th><th>alone</th><th colspan=2>acks=all pause, s<br>median, longest</th>"
        "<th colspan=2>acks=1 pause, s<br>median, longest</th>"
        "<th colspan=2>transactions, pause, s<br>median, longest</th>"
        "<th colspan=2>acks=all, all copies back, s<br>median, longest</th><th>most allowed<br>with acks=1, s</th></tr>"
    )
    return f"<table>{head}{''.join(rows)}</table>", late


def again(plan: Plan) -> str:
    """The command that causes the same faults again."""
    load = next((name for name, clients in LOADS.items() if clients == plan.clients), "all")
    usual_rate = services.RATE if load == "services" else Plan.rate
    flags = " ".join(
        [
            *(["--redis"] if plan.binary else []),
            *([] if plan.cluster else ["--single"]),
            *(["--voters"] if plan.shards else []),
            *(f"--{mode}" for mode in ("service", "cache", "spare", "sentinel") if getattr(plan, mode)),
            *(f"--{mode}" for mode in ("tier", "moves", "alone") if getattr(plan, mode)),
            *([f"--shards {plan.shards}"] if plan.shards not in (0, SHARDS) else []),
            *([f"--lossy {plan.lossy}"] if plan.lossy else []),
            *([f"--release {plan.released.name}"] if plan.lossy and plan.released else []),
            *([] if load == "all" or plan.lossy else [f"--load {load}"]),
            *([] if plan.draws == Plan.draws else [f"--draws {plan.draws}"]),
            *([] if plan.rate == usual_rate else [f"--rate {plan.rate:g}"]),
        ]
    )
    return f"make faults SEED={plan.seed}" + (f' ARGS="{flags}"' if flags else "")


def conclusion(outcome: Outcome) -> str:
    """The result in words: forbidden and tolerated anomalies, and clients that failed."""
    verdict = outcome.verdict
    counts = verdict.counts
    work = f"{counts['acknowledged']:,} records acknowledged"
    if counts["transactions"]:
        work += f" and {counts['transactions']:,} transactions"
    if counts["delayed events"]:
        work += f", with {counts['delayed events']:,} delayed events in the log"
    if outcome.plan.clients == services.SERVICES:
        work = f"{counts['service records']:,} records and {counts['service jobs']:,} jobs of services"
    parts = [
        f"{counts['faults']} faults, {work}",
        describe_promise(outcome.plan) if verdict.valid else f"ANOMALIES: {_listed(verdict.fatal())}",
    ]
    if verdict.moves:
        parts.append(f"moves of slots: {_listed(verdict.moves)}")
    if verdict.tolerated():
        parts.append(f"tolerated: {_listed(verdict.tolerated())}")
    parts += [f"{name} ended with {code}" for name, code in outcome.codes.items() if code != 0]
    return "; ".join(parts)


def describe_promise(plan: Plan) -> str:
    """Return what a run without anomalies shows."""
    return KEPT if plan.clients == services.SERVICES else HELD


def _listed(counts: dict[str, int]) -> str:
    return ", ".join(f"{count:,} {name}" for name, count in counts.items())


def page(outcome: Outcome) -> tuple[str, list[str]]:
    """The report, and a sentence for each pause that was too long."""
    timeline = timeline_of(read_history(outcome.history))
    plan = outcome.plan
    verdict = outcome.verdict
    counts = outcome.verdict.counts
    table, late = pauses_table(timeline)
    servers = "three masters with a replica each" if plan.cluster else "a master and its replica"
    if plan.service:
        servers = "a master and its replica behind the model of Redis Cloud"
    if plan.shards:
        servers = f"{plan.shards} masters with two replicas each, three voters"
    processes = f"{plan.workers} workers, {len(plan.clients)} clients"
    if plan.clients == services.SERVICES:
        processes = f"{plan.draws} services"
    if plan.lossy:
        servers = LOSSY_SETUPS[plan.lossy]
    setup = f"{outcome.server}, {servers}"
    word = f'<b class="good">{describe_promise(plan)}</b>' if outcome.valid else '<b class="bad">ANOMALIES</b>'
    found = "".join(
        f"<tr><td class={'bad' if each.fatal else ''}>{each.name}</td><td>{each.count}</td>"
        f"<td>{'forbidden' if each.fatal else 'tolerated'}</td>"
        f"<td style='text-align:left'>{'<br>'.join(map(html.escape, each.examples[:3]))}</td></tr>"
        for each in sorted(verdict.findings.values(), key=lambda each: not each.fatal)
    )
    bad = [f"{name} ended with {code}" for name, code in outcome.codes.items() if code != 0]
    notes = [*late, *bad, *(f"not made at times: {name}: {why}" for name, why in outcome.skipped.items())]
    if verdict.moves:
        notes.append(f"moves of slots: {_listed(verdict.moves)}")
    return (
        f"""<!doctype html><meta charset=utf-8><title>Faults, seed {plan.seed}</title><style>{STYLE}</style>
<h1>Faults, seed {plan.seed}: {word}</h1>
<p>{setup}, {processes}, {timeline.ended - timeline.began:.0f} s,
<b>{counts["faults"]} faults</b>; {counts["acknowledged"]:,} records acknowledged, {counts["indefinite"]:,} sends
without a clear answer, {counts["stored"]:,} records in {counts["logs"]} logs at the end, {counts["read"]:,} read.
<code>{again(plan)}</code> chooses the same faults again.</p>
{drawing(timeline)}
<p>Red: a master, violet: a replica, orange: a worker, pink: a failover, blue: anything else. Below: records
acknowledged in each second; the highest two in a hundred are cut off at "top".</p>
<h2>How long it could not be written</h2>
<p>The worst pause of any writer in any partition, counted from the fault, where it was the only one of its round.
With acks=all and one
replica a shard that has lost a copy waits until it is back: the fourth pair of columns counts from there.</p>
{table}
<h2>Anomalies</h2>
<p>Tolerated is what a failover takes from the writer with acks=1, which has a topic of its own and was promised no
more, and what a member of a group passes over in its first poll after a rebalance.</p>
{f"<table><tr><th>name<th>count<th>policy<th>examples</tr>{found}</table>" if found else "<p>None.</p>"}
{"<h2>Notes</h2><ul>" + "".join(f"<li>{html.escape(each)}" for each in notes) + "</ul>" if notes else ""}
""",
        late,
    )
