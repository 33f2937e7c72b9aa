"""Lets a recorded incident last longer than a test can wait.

1. `extend` continues each series that Prometheus has scraped.
2. `evaluate_rules` runs the shipped rules on these series, with promtool.
3. `notify` gives the firing alerts to a real Alertmanager, in their order. Its timers run `SPEED` times as fast.
"""

import itertools
import json
import re
import subprocess
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

from grafana.prometheus import ALERTS, Prometheus
from tests.support.firing import build_rule_settings
from tests.system.incidents.alertmanager import Notification, parse_duration, running_alertmanager
from tests.system.incidents.stage import EVALUATION_S, SCRAPE_S

SPEED = 30
PAST_S = 5 * 60
"""How long all was well before the incident. Some rules compare with earlier values."""
TREND_S = 60
COUNTER = re.compile(r"\w+_(total|count|sum|bucket)\{")

Samples = list[float | None]
"""One for each scrape. None: the series was absent."""
Labels = dict[str, str]


def download_series(prometheus: Prometheus, start_s: float, count: int) -> dict[str, Samples]:
    """Return `count` samples of each series that a rule names."""
    names = "|".join({"up", *re.findall(r"redbroker_\w+", ALERTS.read_text())})
    end_s = start_s + (count - 1) * SCRAPE_S
    answer = prometheus.get("query_range", query=f'{{__name__=~"{names}"}}', start=start_s, end=end_s, step=SCRAPE_S)
    recording = {}
    for series in answer["result"]:
        name = series["metric"].pop("__name__")
        labels = ",".join(f"{label}={json.dumps(value)}" for label, value in series["metric"].items())
        values = {round((time_s - start_s) / SCRAPE_S): float(value) for time_s, value in series["values"]}
        recording[f"{name}{{{labels}}}"] = [values.get(index) for index in range(count)]
    return recording


def extend(series: str, samples: Samples, before: int, after: int) -> Samples:
    """Add samples before and after the recorded ones.

    Before, a series had its first value. Afterwards, a counter grows as in its last minute. So does a gauge that has
    grown in both halves of that minute and has never fallen, such as an age. Any other series stays as it was last.
    """
    recent = samples[-TREND_S // SCRAPE_S - 1 :]
    growth = 0.0
    if None not in recent and all(earlier <= later for earlier, later in itertools.pairwise(recent)):
        first, middle, last = recent[0], recent[len(recent) // 2], recent[-1]
        if COUNTER.match(series) or first < middle < last:
            growth = (last - first) / (len(recent) - 1)
    future = [samples[-1] + growth * step if growth else samples[-1] for step in range(1, after + 1)]
    return [samples[0]] * before + samples + future


def evaluate_rules(folder: Path, recording: dict[str, Samples], duration_s: int) -> dict[int, list[Labels]]:
    """Return the alerts that fire at each evaluation, by its second."""
    times_s = range(0, duration_s + 1, EVALUATION_S)
    test = {
        "interval": f"{SCRAPE_S}s",
        "input_series": [
            {"series": series, "values": " ".join("stale" if value is None else f"{value:f}" for value in samples)}
            for series, samples in recording.items()
        ],
        # promtool prints a result only if it is not the expected one. So expect that nothing fires.
        "promql_expr_test": [{"expr": 'ALERTS{alertstate="firing"}', "eval_time": f"{time_s}s"} for time_s in times_s],
    }
    path = folder / "series.yml"
    path.write_text(json.dumps({**build_rule_settings(ALERTS, EVALUATION_S), "tests": [test]}))
    result = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, timeout=300)
    output = result.stdout + result.stderr
    (folder / "firing.log").write_text(output)
    differences = re.findall(r"time: (\w+),\s+exp: nil\s+got: (.*)", output)
    assert bool(differences) == bool(result.returncode), output

    firing: dict[int, list[Labels]] = {time_s: [] for time_s in times_s}
    for duration, alerts in differences:
        for alert in re.findall(r"\{(.*?)\} 1E\+00", alerts):
            labels = dict(re.findall(r'(\w+)="(.*?)"', alert))
            del labels["__name__"], labels["alertstate"]
            firing[parse_duration(duration)].append(labels)
    return firing


def notify(folder: Path, firing: dict[int, list[Labels]]) -> list[Notification]:
    """Return what Alertmanager sends for these alerts. The times are those of `firing`."""
    times_s = [time_s for time_s in firing if firing[time_s]]
    if not times_s:
        return []
    with running_alertmanager(folder, SPEED) as alertmanager:
        zero_s = time.time() - times_s[0] / SPEED
        earlier_alerts: list[Labels] = []
        for time_s in range(times_s[0], max(firing) + 1, EVALUATION_S):
            time.sleep(max(0, zero_s + time_s / SPEED - time.time()))
            now = datetime.now(UTC)
            ends = [(labels, now + timedelta(minutes=5)) for labels in firing[time_s]]
            ends += [(labels, now) for labels in earlier_alerts if labels not in firing[time_s]]
            alertmanager.post([{"labels": labels, "endsAt": end.isoformat()} for labels, end in ends])
            earlier_alerts = firing[time_s]
    return [sent._replace(time_s=(sent.time_s - zero_s) * SPEED) for sent in alertmanager.notifications]


def replay(folder: Path, recording: dict[str, Samples], incident_index: int, duration_s: int) -> list[Notification]:
    """Return the notifications of an incident that began at this sample and lasts so long. Times count from then."""
    before = PAST_S // SCRAPE_S - incident_index
    after = duration_s // SCRAPE_S
    extended = {series: extend(series, samples, before, after) for series, samples in recording.items()}
    firing = evaluate_rules(folder, extended, PAST_S + duration_s)
    return [sent._replace(time_s=sent.time_s - PAST_S) for sent in notify(folder / "replay", firing)]
