"""The page of a topic's fields: which service sends each of them, and which group reads it."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from starlette.routing import Route

from redbroker.admin.reports.declarations import DeclarationRow, UndeclaredRow, explain_undeclared, load_declarations
from redbroker.app.shapes.shape import decode_shape, list_fields, make_unknown_shape
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.console.context import get_console, get_user, load_topic
from redbroker.console.listing import Listing
from redbroker.console.rendering import render_page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

FIELDS_SHOWN = 200
WHOLE_VALUE = "(the value)"


class FieldRow(NamedTuple):
    """A field of a type of event or of a job function. `tag` is empty if records do not name their type."""

    tag: str
    path: str
    senders: set[str]
    readers: set[tuple[str, str]]
    """The service and the group of each."""


def list_field_rows(declarations: Sequence[DeclarationRow]) -> tuple[list[FieldRow], list[UndeclaredRow]]:
    """Return who sends and reads each field, and the declarations whose fields are not known."""
    rows: dict[tuple[str, str], FieldRow] = {}
    unknown_rows: list[UndeclaredRow] = []
    # A declaration without tags is about all types, so it comes after those that name them.
    for declaration in sorted(declarations, key=lambda row: not row["tags"]):
        text = declaration["shape"]
        shape = make_unknown_shape(declaration["reason"]) if text is None else decode_shape(text.encode())
        if shape.unknown_reason is not None:
            unknown_rows.append(_explain(declaration, shape.unknown_reason))
            continue
        known_tags = {tag for tag, _ in rows}
        for path in list_fields(shape) or [WHOLE_VALUE]:
            for tag in declaration["tags"] or [tag for tag in known_tags if (tag, path) in rows] or [""]:
                row = rows.setdefault((tag, path), FieldRow(tag, path, set(), set()))
                if declaration["role"] == "send":
                    row.senders.add(declaration["service"])
                else:
                    row.readers.add((declaration["service"], declaration["group"]))
    return [rows[key] for key in sorted(rows)], unknown_rows


def _explain(declaration: DeclarationRow, reason: str) -> UndeclaredRow:
    return {
        "role": declaration["role"],
        "topic": declaration["topic"],
        "group": declaration["group"],
        "service": declaration["service"],
        "reason": f"{', '.join(declaration['tags'])}: {reason}" if declaration["tags"] else reason,
    }


async def show_types(request: Request) -> Response:
    """Show the fields that senders and groups have declared: `/topics/NAME/types?page=…`."""
    topic = await load_topic(request)
    report_request = get_user(request).build_report_request()._replace(options={"topics": topic.name})
    report = await load_declarations(get_console(request).engine, ADMIN_EXTENSIONS, report_request)
    rows, unknown_rows = list_field_rows(report["declarations"])
    undeclared_rows = [{**row, "reason": explain_undeclared(row)} for row in report["undeclared"]]
    listing = Listing(request, FIELDS_SHOWN)
    return render_page(
        request,
        "topics/types.html",
        topic=topic,
        rows=listing.select_page(rows),
        has_tags=any(row.tag for row in rows),
        unknown_rows=[*undeclared_rows, *unknown_rows],
        listing=listing,
    )


routes = [Route("/topics/{topic}/types", show_types)]
