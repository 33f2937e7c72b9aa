"""Which installation a dashboard shows, computed by promtool."""

import json
import subprocess
from pathlib import Path

import pytest

from grafana.__main__ import dashboard, list_panels
from grafana.prometheus import filled
from grafana.variables import OF_SERVICES, OF_WORKERS, select_installation

OVERVIEW = dashboard("overview")
OPTIONS = {
    variable["name"]: variable["query"]["query"].removeprefix("query_result")
    for variable in OVERVIEW["templating"]["list"]
    if variable["type"] == "query"
}
QUERIES = {panel["title"]: panel["targets"][0]["expr"] for panel in list_panels(OVERVIEW)}
UNNAMED = {"unnamed": "()"}


def check(folder: Path, series: list[str], chosen: dict[str, str], query: str, samples: dict[str, float]) -> None:
    """Compare the result of a query with `samples`, which are by their labels. Each series has the value 1."""
    for name, value in chosen.items():
        query = query.replace(f"${name}", value)
    expected = [{"labels": labels, "value": value} for labels, value in samples.items()]
    test = {
        "interval": "5s",
        "input_series": [{"series": name, "values": "1"} for name in series],
        "promql_expr_test": [{"expr": filled(query), "eval_time": "0s", "exp_samples": expected}],
    }
    (folder / "test.yml").write_text(json.dumps({"tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", folder / "test.yml"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def worker(namespace: str = "", cluster: str = "") -> str:
    return f'up{{job="redbroker", namespace="{namespace}", cluster="{cluster}"}}'.replace(', cluster=""', "")


def service(namespace: str) -> str:
    return f'up{{job="redbroker-apps", namespace="{namespace}"}}'


def test_each_selector_gets_the_filter_and_no_string_does() -> None:
    query = 'label_replace(up, "a", "up {x}", "", "") or {__name__=~"redbroker_client_a", b=~"c{2}"} or redbroker_d[1m]'
    assert select_installation(query) == (
        f'label_replace(up{{{OF_WORKERS}}}, "a", "up {{x}}", "", "")'
        f' or {{__name__=~"redbroker_client_a", b=~"c{{2}}", {OF_SERVICES}}} or redbroker_d{{{OF_WORKERS}}}[1m]'
    )


@pytest.mark.slow
@pytest.mark.needs("prometheus", "promtool")
@pytest.mark.parametrize(
    ("series", "variable", "options"),
    [
        (['up{job="redbroker"}'], "cluster", UNNAMED),
        (['up{job="redbroker"}', worker("staging")], "namespace", UNNAMED | {"staging": "staging"}),
        (['redbroker_worker_info{job="other", namespace="prod"}'], "namespace", {"prod": "prod"}),
        ([worker("prod"), worker("staging", "east"), service("shop")], "namespace", {"prod": "prod"}),
        ([worker("prod"), service("shop")], "service_namespace", {"(all)": ".*", "shop": "shop"}),
        ([worker("prod"), worker("prod", "east")], "service_namespace", {"(all)": ".*"}),
        (
            [worker("prod"), worker("staging"), service("staging"), service("shop")],
            "service_namespace",
            {"(as workers)": "prod", "shop": "shop"},
        ),
        ([service("prod"), service("staging")], "service_namespace", {"prod": "prod", "staging": "staging"}),
    ],
)
def test_the_options(tmp_path: Path, series: list[str], variable: str, options: dict[str, str]) -> None:
    samples = {f'{{text="{text}", value="{value}"}}': 1.0 for text, value in options.items()}
    check(tmp_path, series, {"cluster": "()", "namespace": "prod"}, OPTIONS[variable], samples)


@pytest.mark.needs("prometheus", "promtool")
@pytest.mark.parametrize("namespace", ["()", "prod"])
def test_a_number_is_of_one_installation(tmp_path: Path, namespace: str) -> None:
    series = ['up{job="redbroker"}', worker("prod"), worker("staging"), worker("prod", "east")]
    check(tmp_path, series, {"cluster": "()", "namespace": namespace}, QUERIES["Workers up"], {"{}": 1})
