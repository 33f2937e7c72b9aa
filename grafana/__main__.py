"""Generate the dashboards and alert rules: `python -m grafana`. A test fails if one is out of date."""

import json
import math
from collections.abc import Sequence
from itertools import count, groupby
from pathlib import Path
from typing import Any

from grafana.panel_json import build_panel
from grafana.panel_types import Number, Panel, ProblemTable, Ranking
from grafana.panels import DASHBOARDS
from grafana.rules import alert_files
from grafana.variables import build_variables

HERE = Path(__file__).parent
GRID_WIDTH = 24


def dashboard(name: str) -> dict[str, Any]:
    """Return one dashboard as Grafana's JSON model."""
    board = DASHBOARDS[name]
    variables = build_variables(board.panels)
    variable_names = [variable["name"] for variable in variables]
    panels = [build_heading(board.question, y=0), *place_panels(board.answer, variable_names, y=1)]
    for row in board.rows:
        y = panels[-1]["gridPos"]["y"] + panels[-1]["gridPos"]["h"]
        heading = build_heading(row.title, y)
        row_panels = place_panels(row.panels, variable_names, y + 1)
        if row.is_folded:
            panels.append(heading | {"collapsed": True, "panels": row_panels})
        else:
            panels += [heading, *row_panels]
    ids = count(1)
    for panel in panels:
        for numbered_panel in (panel, *panel.get("panels", ())):
            numbered_panel["id"] = next(ids)
    return {
        "uid": f"redbroker-{name}",
        "title": f"RedBroker {name}",
        "description": board.question,
        "tags": ["redbroker"],
        "schemaVersion": 39,
        "editable": True,
        "graphTooltip": 1,  # all charts share the crosshair
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": variables},
        "links": [
            {
                "type": "dashboards",
                "tags": ["redbroker"],
                "title": "RedBroker",
                "asDropdown": False,
                "keepTime": True,
                "includeVars": True,
            }
        ],
        "panels": panels,
    }


def build_heading(title: str, y: int) -> dict[str, Any]:
    """Return an open row. Its panels follow it, while those of a folded row are inside it."""
    position = {"x": 0, "y": y, "w": GRID_WIDTH, "h": 1}
    return {"type": "row", "title": title, "collapsed": False, "gridPos": position, "panels": []}


def measure(panel: Panel) -> tuple[int, int]:
    """Return how many panels of this kind fit into a line, and their height."""
    if isinstance(panel, Number):
        return 6, 3
    if isinstance(panel, Ranking):
        return 1, panel.height
    if isinstance(panel, ProblemTable):
        return 1, 7
    return 3, 8


def place_panels(panels: Sequence[Panel], variables: Sequence[str], y: int) -> list[dict[str, Any]]:
    """Return the panels as JSON, from the height `y` down. Neighbours of one kind are spread evenly over full lines."""
    placed_panels = []
    for (per_line_max, height), neighbours in groupby(panels, measure):
        waiting = list(neighbours)
        for lines_left in range(math.ceil(len(waiting) / per_line_max), 0, -1):
            per_line = math.ceil(len(waiting) / lines_left)
            for index in range(per_line):
                left = GRID_WIDTH * index // per_line
                right = GRID_WIDTH * (index + 1) // per_line
                position = {"x": left, "y": y, "w": right - left, "h": height}
                placed_panels.append(build_panel(waiting.pop(0), variables) | {"gridPos": position})
            y += height
    return placed_panels


def list_panels(model: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the panels of a dashboard's JSON model that have queries, also those of folded rows."""
    return [panel for outer in model["panels"] for panel in outer.get("panels", [outer])]


def files() -> dict[Path, str]:
    """The generated files and their text."""
    boards = {HERE / "dashboards" / f"{name}.json": json.dumps(dashboard(name), indent=1) + "\n" for name in DASHBOARDS}
    return boards | alert_files()


if __name__ == "__main__":
    for path, text in files().items():
        path.write_text(text)
