"""Renders templates. All values are escaped, so that a topic, key or value cannot add HTML to a page."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined
from starlette.responses import HTMLResponse

from redbroker.broker.http.prefix import with_prefix
from redbroker.console.access import Permission
from redbroker.console.context import console_of, from_console, visitor_of
from redbroker.console.files import url_of
from redbroker.console.summary import summary_of
from redbroker.operations.wording import counted, format_duration, format_size

if TYPE_CHECKING:
    from starlette.requests import Request


HERE = Path(__file__).parent
TEMPLATES = Environment(
    loader=FileSystemLoader(HERE / "templates"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    auto_reload=False,
)


def number(value: float | None) -> str:
    """`1234567` -> `1,234,567`; `-` for None."""
    return "–" if value is None else f"{value:,.0f}"


def clock(time_ms: int | None) -> str:
    """`2026-01-31 12:00:00.123` in UTC; `-` for None."""
    if time_ms is None:
        return "–"
    try:
        return f"{time.strftime('%Y-%m-%d %H:%M:%S', time.gmtime(time_ms // 1000))}.{time_ms % 1000:03}"
    except (OverflowError, ValueError):  # a client may have stored any number
        return str(time_ms)


TEMPLATES.globals["static"] = url_of
TEMPLATES.globals["Permission"] = Permission
TEMPLATES.globals["summary_of"] = summary_of
TEMPLATES.filters.update(size=format_size, age=format_duration, counted=counted, number=number, clock=clock)


def page(request: Request, template: str, status: int = 200, **values: Any) -> HTMLResponse:
    """Return a page. Each template also knows these values. `result` is that of a change before this page."""
    console = console_of(request)
    text = TEMPLATES.get_template(template).render(
        console=console,
        visitor=visitor_of(request),
        path=request.url.path,
        now_ms=time.time_ns() // 1_000_000,
        result=request.query_params.get("result", "") if from_console(request) else "",
        **values,
    )
    return HTMLResponse(with_prefix(text, request.scope), status)
