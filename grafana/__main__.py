"""Generate the dashboards and alert rules: `python -m grafana`. A test fails if one is out of date."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from grafana.panels import DASHBOARDS, Panel
from grafana.rules import alert_files

HERE = Path(__file__).parent
SOURCE = {"type": "prometheus", "uid": "${datasource}"}
VARIABLES = {
    "topic": "redbroker_partition_end_offset",
    "group": "redbroker_group_members",
    "instance": "redbroker_worker_ready",
}
OF_APPS = {
    "topic": "redbroker_client_records_sent_total",
    "group": "redbroker_client_partitions",
    "instance": "redbroker_client_up",
}
OF_QUEUES = {"group": "redbroker_share_waiting_seconds"}
OF_STREAMS = {"application": "redbroker_streams_tasks", "instance": "redbroker_streams_tasks"}


def dashboard(name: str) -> dict[str, Any]:
    """One dashboard as Grafana's JSON model. A row has three charts or four single values."""
    panels = []
    x = 0
    y = 0
    row = 0
    variables = {"apps": OF_APPS, "queues": OF_QUEUES, "streams": OF_STREAMS}.get(name, VARIABLES)
    for number, each in enumerate(DASHBOARDS[name], 1):
        width, height = (6, 4) if each.stat else (8, 8)
        if x + width > 24:
            x = 0
            y = y + row
            row = 0
        panels.append(panel(each, number, {"x": x, "y": y, "w": width, "h": height}))
        x = x + width
        row = max(row, height)
    return {
        "uid": f"redbroker-{name}",
        "title": f"RedBroker {name}",
        "tags": ["redbroker"],
        "schemaVersion": 39,
        "editable": True,
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": [SOURCE_VARIABLE, *(variable(*each) for each in variables.items())]},
        "links": [{"type": "dashboards", "tags": ["redbroker"], "title": "RedBroker", "asDropdown": False}],
        "panels": panels,
    }


SOURCE_VARIABLE = {"name": "datasource", "type": "datasource", "query": "prometheus", "label": "Prometheus"}


def variable(name: str, metric: str) -> dict[str, Any]:
    """A dashboard variable with all values of a label."""
    query = f"label_values({metric}, {name})"
    return {
        "name": name,
        "type": "query",
        "datasource": SOURCE,
        "query": {"query": query, "refId": name},
        "definition": query,
        "refresh": 2,
        "includeAll": True,
        "multi": True,
        "allValue": ".*",
        "current": {"text": "All", "value": "$__all"},
        "sort": 1,
    }


def panel(each: Panel, number: int, place: dict[str, int]) -> dict[str, Any]:
    """One panel as JSON."""
    return {
        "id": number,
        "type": "stat" if each.stat else "timeseries",
        "title": each.title,
        "datasource": SOURCE,
        "gridPos": place,
        "fieldConfig": {
            "defaults": {"unit": each.unit, "min": 0, "custom": {"fillOpacity": 8, "showPoints": "never"}},
            "overrides": [],
        },
        "options": {"legend": {"displayMode": "list", "placement": "bottom"}, "tooltip": {"mode": "multi"}},
        "targets": [
            {"refId": chr(65 + place), "datasource": SOURCE, "expr": query, "legendFormat": legend}
            for place, (legend, query) in enumerate(each.queries.items())
        ],
    }


def files() -> dict[Path, str]:
    """The generated files and their text."""
    boards = {HERE / "dashboards" / f"{name}.json": json.dumps(dashboard(name), indent=1) + "\n" for name in DASHBOARDS}
    return boards | alert_files()


if __name__ == "__main__":
    for path, text in files().items():
        path.write_text(text)
