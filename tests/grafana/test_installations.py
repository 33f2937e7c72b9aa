"""Each alert is written so that it can be separated. The tests of the alerts run them in several installations."""

import re

import pytest

from grafana.alerts import ALERTS, Alert
from grafana.installations import SERVICE_METRIC, find_closing_parenthesis


def remove_calls(query: str, functions: str) -> str:
    while call := re.search(rf"\b({functions})( by \([^)]*\) )?\(", query):
        end = find_closing_parenthesis(query, call.end())
        query = query[: call.start()] + query[end + 1 :]
    return query


@pytest.mark.parametrize("alert", ALERTS, ids=lambda alert: alert.name)
def test_each_series_of_an_alert_has_an_installation(alert: Alert) -> None:
    assert not re.search(r"\b(absent|absent_over_time|vector|topk|bottomk)\b", remove_calls(alert.query, "scalar"))
    not_aggregated = remove_calls(alert.query, "sum|min|max|avg|count|group")
    assert bool(SERVICE_METRIC.search(not_aggregated)) == alert.has_service_labels
