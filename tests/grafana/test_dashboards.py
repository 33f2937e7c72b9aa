"""The JSON of the dashboards, compared with Grafana's own types. Grafana ignores an option that it does not know."""

import enum
import json
import re
import subprocess
import typing
from pathlib import Path
from typing import Any

import pytest
from grafana_foundation_sdk.cog import variants
from grafana_foundation_sdk.models import common, prometheus, stat, table, timeseries
from grafana_foundation_sdk.models.dashboard import Dashboard

from grafana.__main__ import dashboard, list_panels
from grafana.panel_types import Chart, Number, Ranking
from grafana.panels import DASHBOARDS
from grafana.prometheus import filled

BOARDS = {name: dashboard(name) for name in DASHBOARDS}
ON_EVERY_DASHBOARD = {"datasource", "cluster", "namespace", "service_namespace"}
FIRST_SCREEN_LINES = 23
"""What fits below Grafana's own bars at 1920x1080."""
SERIES_MAX = 12
NO_UNITS = ("short", "none", "locale", "")
OPTIONS = {"stat": stat.Options, "table": table.Options, "timeseries": timeseries.Options}


def find_mistakes(value: Any, expected: Any, path: str = "") -> list[str]:
    """Return the keys of a JSON value that the type of the SDK lacks, and the values that it does not allow."""
    origin = typing.get_origin(expected)
    arguments = typing.get_args(expected)
    if origin is typing.Union:
        options = [option for option in arguments if value is None or option is not type(None)]
        return min((find_mistakes(value, option, path) for option in options), key=len)
    if origin is dict and isinstance(value, dict):
        return [mistake for item in value.values() for mistake in find_mistakes(item, arguments[1], path)]
    if origin is list and isinstance(value, list):
        return [mistake for item in value for mistake in find_mistakes(item, arguments[0], path)]
    if hasattr(expected, "from_json") or expected is variants.Dataquery:
        return find_mistakes_in_object(value, expected, path)
    if origin is typing.Literal:
        is_valid = value in arguments
    elif isinstance(expected, enum.EnumType):
        is_valid = value in [member.value for member in expected]
    else:
        is_valid = isinstance(value, (int, float) if expected is float else origin or expected)
    return [] if is_valid else [f"{path}: {value!r}"]


def find_mistakes_in_object(value: Any, model: Any, path: str) -> list[str]:
    if not isinstance(value, dict):
        return [f"{path}: {value!r}"]
    attributes = typing.get_type_hints(prometheus.Dataquery if model is variants.Dataquery else model)
    types = {name.removesuffix("_val"): hint for name, hint in attributes.items()}  # the SDK calls `min` `min_val`
    mistakes = []
    for key, item in value.items():
        name = re.sub("[A-Z]", lambda capital: "_" + capital[0].lower(), key)
        if name in types:
            mistakes += find_mistakes(item, types[name], f"{path}.{key}")
        else:
            mistakes.append(f"{path}.{key}")
    return mistakes


@pytest.mark.slow
@pytest.mark.parametrize("name", BOARDS)
def test_grafana_knows_each_option(name: str) -> None:
    assert find_mistakes(BOARDS[name], Dashboard) == []
    for panel in list_panels(BOARDS[name]):
        assert find_mistakes(panel["options"], OPTIONS[panel["type"]]) == []
        assert find_mistakes(panel["fieldConfig"]["defaults"].get("custom", {}), common.GraphFieldConfig) == []


@pytest.mark.parametrize(
    "panel",
    [
        {"targets": [{"instantly": True}]},
        {"targets": [{"instant": "yes"}]},
        {"fieldConfig": {"defaults": {"color": {"mode": "threshold"}}}},
        {"fieldConfig": {"defaults": {"mappings": [{"type": "special", "options": {"match": "nothing"}}]}}},
    ],
)
def test_a_wrong_option_is_found(panel: dict[str, Any]) -> None:
    assert find_mistakes({"panels": [panel]}, Dashboard)


@pytest.mark.parametrize("name", BOARDS)
def test_a_dashboard_has_exactly_the_variables_that_its_panels_use(name: str) -> None:
    queries = " ".join(target["expr"] for panel in list_panels(BOARDS[name]) for target in panel["targets"])
    used = set(re.findall(r"\$([a-z]\w*)", queries))
    assert {variable["name"] for variable in BOARDS[name]["templating"]["list"]} == used | ON_EVERY_DASHBOARD


def test_a_topic_that_services_only_read_can_be_selected() -> None:
    [topic] = [variable for variable in BOARDS["apps"]["templating"]["list"] if variable["name"] == "topic"]
    assert "redbroker_client_records_handled_total" in topic["query"]["query"]
    assert "redbroker_client_records_sent_total" in topic["query"]["query"]


@pytest.mark.parametrize("name", BOARDS)
def test_the_first_screen_answers_a_question_with_numbers_and_a_table(name: str) -> None:
    heading, *panels = BOARDS[name]["panels"]
    assert heading["title"].endswith("?")
    visible = [panel for panel in panels if panel["gridPos"]["y"] + panel["gridPos"]["h"] <= FIRST_SCREEN_LINES]
    assert {"stat", "table"} <= {panel["type"] for panel in visible}


@pytest.mark.parametrize("name", BOARDS)
def test_a_rate_has_a_unit(name: str) -> None:
    units = {}
    for panel in DASHBOARDS[name].panels:
        if isinstance(panel, Ranking):
            units |= {(column.title, column.query): column.unit for column in panel.columns if not column.words}
        elif isinstance(panel, Chart | Number):
            units |= {(panel.title, query): panel.unit for query in panel.queries.values()}
    assert not [title for (title, query), unit in units.items() if "$__rate_interval" in query and unit in NO_UNITS]


@pytest.mark.parametrize("name", BOARDS)
def test_a_chart_has_few_series(name: str) -> None:
    for panel in list_panels(BOARDS[name]):
        if panel["type"] == "timeseries":
            count = 0
            for target in panel["targets"]:
                if "{{" in target["legendFormat"]:
                    count += int(re.findall(r"\b(?:top|bottom)k\((\d+),", target["expr"])[-1])
                else:
                    count += 1
            assert count <= SERIES_MAX, panel["title"]


@pytest.mark.parametrize("name", BOARDS)
def test_no_panel_says_no_data(name: str) -> None:
    for panel in list_panels(BOARDS[name]):
        defaults = panel["fieldConfig"]["defaults"]
        if panel["type"] == "stat":
            assert defaults["mappings"][0]["options"]["match"] == "null+nan", panel["title"]
        elif panel["title"] != "Problems":  # it always has a row
            assert defaults["noValue"], panel["title"]


@pytest.mark.parametrize("name", BOARDS)
def test_links_keep_the_time_and_all_variables(name: str) -> None:
    board = BOARDS[name]
    assert all(link["keepTime"] and link["includeVars"] for link in board["links"])
    for url in re.findall(r'"url": "([^"]+)"', json.dumps(board["panels"])):
        assert "${__url_time_range}" in url
        for variable in board["templating"]["list"]:
            assert f"${{{variable['name']}:queryparam}}" in url or f"&var-{variable['name']}=" in url


@pytest.mark.parametrize("name", BOARDS)
def test_a_row_links_to_variables_that_exist(name: str) -> None:
    for panel in DASHBOARDS[name].panels:
        if isinstance(panel, Ranking) and panel.link is not None:
            variables = {variable["name"] for variable in BOARDS[panel.link.dashboard]["templating"]["list"]}
            assert set(panel.link.variables) <= variables, panel.title
            assert set(panel.link.variables.values()) <= set(panel.labels), panel.title


@pytest.mark.parametrize("name", BOARDS)
def test_a_dashboard_begins_with_the_default_prometheus(name: str) -> None:
    assert BOARDS[name]["templating"]["list"][0]["current"] == {"text": "default", "value": "default"}
    for panel in list_panels(BOARDS[name]):
        assert {source["datasource"]["uid"] for source in (panel, *panel["targets"])} == {"${datasource}"}


@pytest.mark.slow
@pytest.mark.needs("prometheus", "promtool")
def test_each_query_is_valid_and_selects_one_installation(tmp_path: Path) -> None:
    panels = [panel for board in BOARDS.values() for panel in list_panels(board)]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    for query in queries:
        # Remove the filtered selectors and the strings. A metric that is left has no filter.
        rest = re.sub(r'\w*\{[^{}]*cluster=~"\$cluster", namespace=~"\$\w+"\}|"[^"]*"', "", query)
        assert not re.search(r"redbroker_|kafka_|process_|\bup\b|ALERTS|\{", rest), query
    rules = [{"record": f"panel{number}", "expr": filled(query)} for number, query in enumerate(queries)]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
    done = subprocess.run(["promtool", "check", "rules", tmp_path / "rules.yml"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("name", BOARDS)
def test_a_series_has_the_same_colour_in_each_chart(name: str) -> None:
    for panel in list_panels(BOARDS[name]):
        if panel["type"] == "timeseries" and all("{{" in target["legendFormat"] for target in panel["targets"]):
            assert panel["fieldConfig"]["defaults"]["color"]["mode"] == "palette-classic-by-name", panel["title"]
