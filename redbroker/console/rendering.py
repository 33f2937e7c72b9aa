"""Renders templates. All values are escaped, so that a topic, key or value cannot add HTML to a page."""

import re
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined
from markupsafe import Markup
from starlette.responses import HTMLResponse

from redbroker.admin.reports.problem_rows import select_pressing
from redbroker.admin.wording import format_duration, format_rate, format_size
from redbroker.base.command_lines import continue_message, format_command
from redbroker.base.units import format_count
from redbroker.broker.http.prefix import add_prefix_to_links
from redbroker.console.access import Permission
from redbroker.console.context import get_console, get_user, is_from_console
from redbroker.console.files import build_static_url
from redbroker.console.problem_report import build_problem_url, describe_kind, get_tone
from redbroker.console.summary import summarize_topic
from redbroker.features.jobs.admin.limit_reports import describe_differences, describe_waits
from redbroker.security.acls import CLUSTER_NAME

if TYPE_CHECKING:
    from starlette.requests import Request


UNBROKEN_NAME_LENGTH = 20
"""Names up to this length fit into a column of a table, also on a phone."""
QUOTE = r"""(?<![\w\\])(?:'(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+")"""
QUOTE_OR_CODE = re.compile(rf"{QUOTE}|(?<![\w`])`(?P<code>(?:{QUOTE}|[^`])++)`")
HERE = Path(__file__).parent
TEMPLATES = Environment(
    loader=FileSystemLoader(HERE / "templates"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    auto_reload=False,
)


def format_number(value: float | None) -> str:
    """Format a number without decimals, as in `1,234,567`. None becomes a dash."""
    return "–" if value is None else f"{value:,.0f}"


def format_time(time_ms: int | None) -> str:
    """Format a time in UTC, as in `2026-01-31 12:00:00.123`. None becomes a dash."""
    if time_ms is None:
        return "–"
    try:
        seconds, milliseconds = divmod(time_ms, 1000)
        date_and_time = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(seconds))
        return f"{date_and_time}.{milliseconds:03}"
    except OverflowError, ValueError:  # a client may have stored any number
        return str(time_ms)


def cut_text(text: str, length: int) -> str:
    """Return at most `length` characters of a text, and `…` if it has more."""
    return text if len(text) <= length else text[:length] + "…"


def mark_line_breaks(name: str) -> Markup:
    """Escape a name, and let the browser break a long one after `.` and `_`, where it would see only one word."""
    words = re.split(r"(?<=[._])", name) if len(name) > UNBROKEN_NAME_LENGTH else [name]
    return Markup("<wbr>").join(words)


def mark_field_breaks(value: str) -> Markup:
    """Escape a value, and let the browser break it after `,` and `":`. Compact JSON has no spaces to break at."""
    parts = re.split(r'(?<=,)|(?<=":)', value)
    return Markup("<wbr>").join(parts)


def mark_code(text: str) -> Markup:
    """Escape a text, and show what it has between backticks as code. Those in a word or in quotes are users' text."""
    parts = []
    position = 0
    for match in QUOTE_OR_CODE.finditer(text):
        if match["code"]:
            parts += [text[position : match.start()], Markup("<code>{}</code>").format(match["code"])]
            position = match.end()
    return Markup().join([*parts, text[position:]])


TEMPLATES.globals["CLUSTER_NAME"] = CLUSTER_NAME
TEMPLATES.globals["format_command"] = format_command
TEMPLATES.globals["static"] = build_static_url
TEMPLATES.globals["Permission"] = Permission
TEMPLATES.globals["summarize_topic"] = summarize_topic
TEMPLATES.filters.update(
    continue_message=continue_message,
    cut=cut_text,
    size=format_size,
    age=format_duration,
    counted=format_count,
    number=format_number,
    rate=format_rate,
    clock=format_time,
    breakable=mark_line_breaks,
    breakable_value=mark_field_breaks,
    describe_differences=describe_differences,
    describe_waits=describe_waits,
    with_code=mark_code,
    pressing=select_pressing,
    tone=get_tone,
    word=describe_kind,
    problem_url=build_problem_url,
)


def render_page(request: Request, template: str, status: int = 200, **values: Any) -> HTMLResponse:
    """Render a template with `values`, and return it as a response.

    Each template also gets `console`, `user`, `path`, `is_posted`, `now_ms` and `result`. The last is the parameter
    with which a change reports its outcome after a redirect. It is empty unless the request comes from the
    console.
    """
    console = get_console(request)
    html = TEMPLATES.get_template(template).render(
        console=console,
        user=get_user(request),
        path=request.url.path,
        is_posted=request.method == "POST",
        now_ms=time.time_ns() // 1_000_000,
        result=request.query_params.get("result", "") if is_from_console(request) else "",
        **values,
    )
    return HTMLResponse(add_prefix_to_links(html, request.scope), status)
