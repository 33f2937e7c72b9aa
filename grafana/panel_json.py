"""A panel in Grafana's JSON model.

The JSON states each option on which the meaning of a panel depends. By default, Grafana would show the last value of
the whole time range, in green below 80, and no value in green too.
"""

from collections.abc import Mapping, Sequence
from string import ascii_uppercase
from typing import Any

from grafana.panel_types import (
    BAD,
    GOOD,
    INCOMPLETE,
    WARNING,
    Chart,
    Colours,
    Column,
    Events,
    Link,
    Number,
    Panel,
    Ranking,
)
from grafana.variables import DATASOURCE, select_installation

UNKNOWN = {"text": "unknown", "color": "#8e8e8e"}
NO_VALUE = {"text": "-", "color": UNKNOWN["color"]}
BARS_MAX = 60
VALUE_WIDTH_PX = 150


def build_panel(panel: Panel, variables: Sequence[str]) -> dict[str, Any]:
    """Return one panel as JSON, without its id and position. `variables` are the names of those of its dashboard."""
    if isinstance(panel, Number):
        style = style_number(panel)
    elif isinstance(panel, Chart):
        style = style_chart(panel.unit, panel.empty)
    elif isinstance(panel, Events):
        style = style_events(panel)
    elif isinstance(panel, Ranking):
        style = style_ranking(panel, variables)
    else:
        style = style_problems(variables)
    if style["type"] == "timeseries" and all("{{" in legend for legend in panel.queries):
        # A group or topic has the same colour in each chart. Fixed series keep the palette's more distinct first ones.
        style["fieldConfig"]["defaults"]["color"] = {"mode": "palette-classic-by-name"}
    targets = []
    for index, (legend, query) in enumerate(panel.queries.items()):
        target = {
            "refId": ascii_uppercase[index],
            "datasource": DATASOURCE,
            "expr": select_installation(limit_series(panel, legend, query)),
            "legendFormat": legend,
            "instant": style["type"] != "timeseries",
            "range": style["type"] == "timeseries",
        }
        if style["type"] == "table":
            target["format"] = "table"
        targets.append(target)
    return {
        "title": panel.title,
        "description": describe(panel),
        "datasource": DATASOURCE,
        **style,
        "targets": targets,
    }


def describe(panel: Panel) -> str:
    """Return what Grafana shows behind the title."""
    if not isinstance(panel, Chart | Events) or not any("{{" in legend for legend in panel.queries):
        return panel.description
    extreme = "lowest" if isinstance(panel, Chart) and panel.lowest_first else "highest"
    return f"{panel.description} Only the {panel.top} series with the {extreme} values are drawn.".lstrip()


def limit_series(panel: Panel, legend: str, query: str) -> str:
    """Restrict the query of a chart to its top series. They are chosen once, as `topk` alone would at each step."""
    history = f"({query})[$__range:$__interval] @ end()"
    if isinstance(panel, Events):
        # A series that has events keeps its zeros. Without them, Grafana would widen a bar up to the next one.
        return f"({query}) and topk({panel.top}, sum_over_time({history}) > 0)"
    if not isinstance(panel, Chart) or "{{" not in legend:
        return query
    if panel.lowest_first:
        return f"({query}) and bottomk({panel.top}, min_over_time({history}))"
    return f"({query}) and topk({panel.top}, max_over_time({history}))"


def build_thresholds(colours: Colours) -> dict[str, Any]:
    """Return the colours of values as JSON."""
    steps: list[dict[str, Any]] = [{"value": None, "color": colours.lowest}]
    steps += [{"value": value, "color": colour} for value, colour in sorted(colours.steps.items())]
    return {"mode": "absolute", "steps": steps}


def build_override(field: str, properties: dict[str, Any]) -> dict[str, Any]:
    """Return the options of one column of a table, or of one series."""
    return {
        "matcher": {"id": "byName", "options": field},
        "properties": [{"id": name, "value": value} for name, value in properties.items()],
    }


def arrange_columns(titles: Mapping[str, str], unused: Sequence[str]) -> dict[str, Any]:
    """Return the transformation that gives the fields of a table their titles, in this order."""
    options = {
        "excludeByName": dict.fromkeys(unused, True),
        "indexByName": {field: index for index, field in enumerate(titles)},
        "renameByName": titles,
    }
    return {"id": "organize", "options": options}


def read_cell(label: str) -> str:
    """Return the part of a URL that Grafana replaces by a label of the clicked row."""
    return f"${{__data.fields.{label}:percentencode}}"


def build_link(link: Link, variables: Sequence[str]) -> dict[str, Any]:
    """Return the link of a row. It keeps the time range, and the variables that it does not set."""
    parameters = ["${__url_time_range}"]
    parameters += [f"${{{name}:queryparam}}" for name in variables if name not in link.variables]
    parameters += [f"var-{name}={read_cell(label)}" for name, label in link.variables.items()]
    return {"title": "Show details", "url": f"/d/redbroker-{link.dashboard}?{'&'.join(parameters)}"}


def style_ranking(ranking: Ranking, variables: Sequence[str]) -> dict[str, Any]:
    """Return the fields of a panel that make it a ranked table."""
    # Grafana names the values after their query only if there are several.
    value_fields = [f"Value #{letter}" for letter in ascii_uppercase[: len(ranking.columns)]]
    if len(value_fields) == 1:
        value_fields = ["Value"]
    titles = dict(ranking.labels)
    overrides = []
    for index, title in enumerate(ranking.labels.values()):
        properties: dict[str, Any] = {"noValue": NO_VALUE["text"]}
        if index == 0 and ranking.link is not None:
            properties["links"] = [build_link(ranking.link, variables)]
        overrides.append(build_override(title, properties))
    for field, column in zip(value_fields, ranking.columns, strict=True):
        titles[field] = column.title
        overrides.append(build_override(column.title, style_column(column)))
    return {
        "type": "table",
        "fieldConfig": {"defaults": {"noValue": ranking.empty}, "overrides": overrides},
        "options": {
            "showHeader": True,
            "cellHeight": "sm",
            "sortBy": [{"displayName": ranking.columns[0].title, "desc": not ranking.lowest_first}],
        },
        "transformations": [{"id": "merge", "options": {}}, arrange_columns(titles, unused=["Time"])],
    }


def style_column(column: Column) -> dict[str, Any]:
    """Return the options of a column of values."""
    mappings: list[dict[str, Any]] = [{"type": "special", "options": {"match": "null+nan", "result": NO_VALUE}}]
    if column.words:
        words = {str(value): {"text": word.text, "color": word.colour} for value, word in column.words.items()}
        mappings.append({"type": "value", "options": words})
    return {
        "unit": column.unit,
        "color": {"mode": "thresholds"},
        "thresholds": build_thresholds(column.colours),
        "mappings": mappings,
        "custom.cellOptions": {"type": "color-text"},
        "custom.width": VALUE_WIDTH_PX,
    }


def style_events(events: Events) -> dict[str, Any]:
    """Return the fields of a panel that make it a chart of counted events."""
    style = style_chart("short", events.empty)
    defaults = style["fieldConfig"]["defaults"]
    defaults["decimals"] = 0
    defaults["custom"] |= {"drawStyle": "bars", "fillOpacity": 80, "stacking": {"mode": "normal"}, "barAlignment": -1}
    style["options"]["legend"]["calcs"] = ["sum"]
    return style | {"interval": "1m", "maxDataPoints": BARS_MAX}


def style_number(number: Number) -> dict[str, Any]:
    """Return the fields of a panel that make it a large number."""
    defaults = {
        "unit": number.unit,
        "color": {"mode": "thresholds"},
        "thresholds": build_thresholds(number.colours),
        # Grafana displays an empty result as null. `noValue` would keep the colour of the lowest step.
        "mappings": [{"type": "special", "options": {"match": "null+nan", "result": UNKNOWN}}],
    }
    overrides = []
    if number.source.remaining:
        # What is bad already stays so. What would look fine is grey.
        colours = Colours(UNKNOWN["color"], number.colours.steps)
        overrides.append(build_override(INCOMPLETE, {"thresholds": build_thresholds(colours)}))
    return {
        "type": "stat",
        "fieldConfig": {"defaults": defaults, "overrides": overrides},
        "options": {
            "reduceOptions": {"calcs": ["last"], "values": False},
            "colorMode": "value",
            "graphMode": "none",
            # Beside a name, Grafana would shrink the value.
            "text": {"titleSize": 14, "valueSize": 36} if number.source.remaining else {},
            "textMode": "value_and_name" if number.legend or number.source.remaining else "value",
        },
    }


def style_problems(variables: Sequence[str]) -> dict[str, Any]:
    """Return the fields of a panel that make it the table of problems."""
    colours = {"critical": BAD, "warning": WARNING, "unknown": UNKNOWN["color"], "none": GOOD}
    severities = {"type": "value", "options": {severity: {"color": colour} for severity, colour in colours.items()}}
    link = build_link(Link(read_cell("dashboard"), {read_cell("variable"): "name"}), variables)
    titles = {"severity": "Severity", "sentence": "Problem", "Value": "Count", "remedy": "What to do", "id": "Id"}
    columns: dict[str, dict[str, Any]] = {
        "Severity": {
            "mappings": [severities],
            "custom.cellOptions": {"type": "color-background"},
            "custom.width": 90,
        },
        "Problem": {"links": [link]},
        "Count": {
            "unit": "locale",
            "mappings": [{"type": "value", "options": {"0": NO_VALUE}}],
            "custom.width": 90,
        },
        "What to do": {"custom.inspect": True},
        "Id": {"custom.inspect": True, "custom.width": 240},
    }
    # The link needs these. Grafana 12.2 has renamed the option.
    hidden = {"custom.hidden": True, "custom.hideFrom.viz": True}
    columns |= dict.fromkeys(("dashboard", "variable", "name"), hidden)
    return {
        "type": "table",
        "fieldConfig": {"defaults": {}, "overrides": [build_override(*column) for column in columns.items()]},
        "options": {"showHeader": True, "cellHeight": "sm"},
        "transformations": [arrange_columns(titles, unused=["Time", "kind", "subject", "parts"])],
    }


def style_chart(unit: str, empty: str) -> dict[str, Any]:
    """Return the fields of a panel that make it a chart. A line has a gap where its source was down."""
    defaults: dict[str, Any] = {
        "unit": unit,
        "min": 0,
        "noValue": empty,
        "color": {"mode": "palette-classic"},
        "custom": {"fillOpacity": 8, "showPoints": "never", "spanNulls": False},
    }
    if unit == "percentunit":
        defaults["custom"]["axisSoftMax"] = 0.01  # if all values are 0, the axis would end at 10000%
    return {
        "type": "timeseries",
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "options": {
            "legend": {"showLegend": True, "displayMode": "list", "placement": "bottom"},
            "tooltip": {"mode": "multi", "sort": "desc"},
        },
    }
