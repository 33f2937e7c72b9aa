"""Evaluates the large numbers of the dashboards as Grafana's stat panel does, with its defaults."""

import json
import math
import re
import time
from typing import Any, NamedTuple

from grafana.__main__ import list_panels
from grafana.prometheus import ALERTS, Prometheus

DASHBOARDS = ALERTS.with_name("dashboards")
RANGE_S = 3_600
STEP_S = 15
INTERVALS = {
    "$__interval": f"{STEP_S}s",
    "$__range": f"{RANGE_S}s",
    "$__rate_interval": "60s",
    "$__rate_interval_ms": "60000",
}
DEFAULT_STEPS = [{"color": "green", "value": None}, {"color": "red", "value": 80}]


class Number(NamedTuple):
    """What a panel shows. `value` is None without data. `colour` is "green", "orange", "red", or a neutral one."""

    value: float | None
    colour: str


def read_large_numbers(prometheus: Prometheus) -> dict[str, Number]:
    """Return what each stat panel shows now, by "DASHBOARD: TITLE". All variables are at "All"."""
    numbers = {}
    for path in sorted(DASHBOARDS.glob("*.json")):
        for panel in list_panels(json.loads(path.read_text())):
            if panel["type"] == "stat":
                value, name = query_value(prometheus, panel)
                numbers[f"{path.stem}: {panel['title']}"] = Number(value, choose_colour(panel, value, name))
    return numbers


def query_value(prometheus: Prometheus, panel: dict[str, Any]) -> tuple[float | None, str]:
    """Return the last value of a panel's query, and its legend. Unless it is instant, that may be an hour old."""
    (target,) = panel["targets"]
    assert panel["options"].get("reduceOptions", {}).get("calcs", ["lastNotNull"]) in (["lastNotNull"], ["last"])
    query = re.sub(r"\$[a-z_]+", lambda match: INTERVALS.get(match[0], ".*"), target["expr"])
    if target.get("instant") and not target.get("range"):
        answer = prometheus.get("query", query=query)
        samples = [series["value"] for series in answer["result"]]
    else:
        now_s = time.time()
        answer = prometheus.get("query_range", query=query, start=now_s - RANGE_S, end=now_s, step=STEP_S)
        samples = [series["values"][-1] for series in answer["result"]]
    assert len(samples) <= 1, f"{panel['title']} shows several numbers"
    if not samples:
        return None, ""
    labels = answer["result"][0]["metric"]
    legend = re.sub(r"\{\{(\w+)\}\}", lambda match: labels.get(match[1], ""), target["legendFormat"])
    return float(samples[0][1]), legend


def apply_overrides(panel: dict[str, Any], name: str) -> dict[str, Any]:
    """Return the options of a panel for its series with this name."""
    options = dict(panel["fieldConfig"]["defaults"])
    for override in panel["fieldConfig"]["overrides"]:
        assert override["matcher"]["id"] == "byName"
        if override["matcher"]["options"] == name:
            options |= {option["id"]: option["value"] for option in override["properties"]}
    return options


def choose_colour(panel: dict[str, Any], value: float | None, name: str = "") -> str:
    """Return the colour of a value. A mapping comes first. Without one, "No data" has that of the lowest threshold."""
    defaults = apply_overrides(panel, name)
    if panel["options"].get("colorMode") == "none":
        return "text"
    for mapping in defaults.get("mappings", ()):
        if colour := apply_mapping(mapping, value).get("color"):
            return colour
    scheme = defaults.get("color", {"mode": "thresholds"})
    if scheme["mode"] == "fixed":
        return scheme["fixedColor"]
    assert scheme["mode"] == "thresholds"
    lowest, *steps = defaults.get("thresholds", {}).get("steps", DEFAULT_STEPS)
    reached_steps = [step for step in steps if value is not None and value >= step["value"]]
    return [lowest, *reached_steps][-1]["color"]


def apply_mapping(mapping: dict[str, Any], value: float | None) -> dict[str, Any]:
    """Return the result of a value mapping, which is empty if it does not match."""
    options = mapping["options"]
    if mapping["type"] == "special":
        is_null = value is None and "null" in options["match"]
        is_nan = value is not None and math.isnan(value) and "nan" in options["match"]
        return options["result"] if is_null or is_nan else {}
    assert mapping["type"] == "value"
    return {} if value is None else options.get(f"{value:g}", {})
