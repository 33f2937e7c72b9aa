"""Does for a dashboard what Grafana's server and loader do: chooses the variables, and runs the queries."""

import copy
import json
import re
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.error import HTTPError

from grafana.prometheus import Prometheus
from tests.system.incidents.alertmanager import parse_duration
from tests.system.incidents.stage import SCRAPE_S
from tests.system.pictures.recording import Period

Json = dict[str, Any]
REFERENCE = re.compile(r"\$(?:([a-zA-Z_]\w*)|\{([a-zA-Z_]\w*)(?::\w+)?\})")
LABEL_VALUES = re.compile(r"label_values\((?:(.+),\s*)?(\w+)\)", re.DOTALL)
QUERY_RESULT = re.compile(r"query_result\((.+)\)", re.DOTALL)


class DashboardError(Exception):
    """A dashboard has a wrong query, or needs a part of Grafana that is not imitated here."""


class Choice(NamedTuple):
    """The value of a variable: as the reader sees it, and as it stands in a query."""

    text: str
    in_query: str


class Loader:
    """Loads one dashboard. `chosen` has values for variables, like `var-NAME` in Grafana's address."""

    def __init__(self, prometheus: Prometheus, period: Period, chosen: Mapping[str, str]) -> None:
        self._prometheus = prometheus
        self._period = period
        self._chosen = chosen
        self._choices: dict[str, Choice] = {}

    def load(self, dashboard: Json) -> Json:
        """Return what page.jsx draws. Each query has its `result`, also in folded rows."""
        controls = []
        for variable in dashboard["templating"]["list"]:
            choice = self._choose(variable)
            self._choices[variable["name"]] = choice
            if variable.get("hide") != 2:
                controls.append({"label": variable.get("label", variable["name"]), "text": choice.text})
        return {
            "title": dashboard["title"],
            "variables": controls,
            "links": [link["title"] for link in dashboard["links"]],
            "fromMs": self._period.start_s * 1000,
            "toMs": self._period.end_s * 1000,
            "panels": [self._load_panel(panel) for panel in dashboard["panels"]],
        }

    def _choose(self, variable: Json) -> Choice:
        if variable["type"] == "datasource":
            return Choice("Prometheus", "prometheus")
        if variable["type"] != "query":
            raise DashboardError(f"loader.py cannot fill a variable of the type {variable['type']}")
        options = self._list_options(variable)
        name = variable["name"]
        chosen = [option for option in options if self._chosen.get(name) in option]
        if not chosen and variable.get("includeAll"):
            every_value = "|".join(escape(option.in_query) for option in options)
            return Choice("All", variable.get("allValue") or f"({every_value})")
        choice = next(iter(chosen + options), Choice("", ""))
        if variable.get("multi") or variable.get("includeAll"):
            return Choice(choice.text, escape(choice.in_query))
        return choice

    def _list_options(self, variable: Json) -> list[Choice]:
        query = self._fill_query(variable["query"]["query"])
        if match := LABEL_VALUES.fullmatch(query):
            selector, label = match.groups()
            selection = {"match[]": selector} if selector else {}
            options = self._get(
                f"label/{label}/values", start=self._period.start_s, end=self._period.end_s, **selection
            )
        elif match := QUERY_RESULT.fullmatch(query):
            options = [
                format_series(series)
                for series in self._get("query", query=match[1], time=self._period.end_s)["result"]
            ]
        else:
            raise DashboardError(f"loader.py cannot run the query of the variable {variable['name']}")
        choices = [choice for option in options if (choice := extract_choice(variable.get("regex"), option))]
        return sorted(set(choices)) if variable.get("sort") else choices

    def _load_panel(self, panel: Json) -> Json:
        if panel.get("repeat"):
            raise DashboardError(f"loader.py cannot repeat the panel {panel['title']}")
        step_s = max(SCRAPE_S, parse_duration(panel.get("interval", "0s")))
        return panel | {
            "title": REFERENCE.sub(lambda match: self._look_up(match).text, panel.get("title", "")),
            "targets": [self._run(target, step_s) for target in panel.get("targets", []) if not target.get("hide")],
            "panels": [self._load_panel(folded) for folded in panel.get("panels", [])],
        }

    def _run(self, target: Json, step_s: int) -> Json:
        query = self._fill_query(target["expr"], step_s)
        if target.get("instant"):
            answer = self._get("query", query=query, time=self._period.end_s)
        else:
            # Grafana rounds both ends down to a whole step.
            start_s, end_s = (time_s - time_s % step_s for time_s in self._period)
            answer = self._get("query_range", query=query, start=start_s, end=end_s, step=step_s)
        return target | {"result": answer["result"], "stepMs": step_s * 1000}

    def _fill_query(self, query: str, step_s: int = SCRAPE_S) -> str:
        durations_s = {
            "__range": self._period.end_s - self._period.start_s,
            "__interval": step_s,
            "__rate_interval": max(4 * SCRAPE_S, step_s + SCRAPE_S),
        }
        for name, duration_s in durations_s.items():
            query = query.replace(f"${name}_ms", f"{duration_s * 1000}")
            query = query.replace(f"${name}_s", f"{duration_s}")
            query = query.replace(f"${name}", f"{duration_s}s")
        return REFERENCE.sub(lambda match: self._look_up(match).in_query, query)

    def _look_up(self, reference: re.Match[str]) -> Choice:
        """Return the value of a variable. Grafana leaves an unknown name as it is."""
        return self._choices.get(reference[1] or reference[2], Choice(reference[0], reference[0]))

    def _get(self, path: str, **parameters: object) -> Any:
        try:
            return self._prometheus.get(path, **parameters)
        except HTTPError as error:
            raise DashboardError(f"{error.read().decode()} for {parameters}") from error


def extract_choice(regex: str | None, option: str) -> Choice | None:
    """Apply the regular expression of a variable. It is in JavaScript's syntax, with the groups `text` and `value`."""
    if not regex:
        return Choice(option, option)
    pattern = regex.removesuffix("g").strip("/").replace("(?<", "(?P<")
    parts = {}
    for match in re.finditer(pattern, option):
        parts |= {name: part for name, part in match.groupdict().items() if part}
    if "value" not in parts:
        return None
    return Choice(parts.get("text", parts["value"]), parts["value"])


def escape(value: str) -> str:
    """Escape a value for a regular expression within a string of PromQL."""
    return re.sub(r"[$^*{}\[\]+?.()|]", r"\\\\\g<0>", value)


def format_series(series: Json) -> str:
    """Format a series as Grafana's `query_result` does: `name{label="value"} 1 1700000000000`."""
    labels = dict(series["metric"])
    name = labels.pop("__name__", "")
    pairs = ",".join(f"{label}={json.dumps(value)}" for label, value in labels.items())
    time_s, value = series["value"]
    return f"{name}{{{pairs}}} {value} {int(time_s * 1000)}"


def unfold(dashboard: Json) -> Json:
    """Return a loaded dashboard with all rows open. What follows a folded row moves down."""
    panels = []
    shift = 0
    for panel in copy.deepcopy(dashboard["panels"]):
        panel["gridPos"]["y"] += shift
        panels.append(panel | {"collapsed": False})
        if folded := panel["panels"]:
            top = min(inner["gridPos"]["y"] for inner in folded)
            shift += max(inner["gridPos"]["y"] + inner["gridPos"]["h"] for inner in folded) - top
            for inner in folded:
                inner["gridPos"]["y"] += panel["gridPos"]["y"] + 1 - top
            panels += folded
    return dashboard | {"panels": panels}
