"""Reads the forms that browsers send."""

from typing import TYPE_CHECKING
from urllib.parse import parse_qsl

from redbroker.base.errors import UsageError

if TYPE_CHECKING:
    from starlette.requests import Request


FIELDS_MAX = 1_000


async def read_form(request: Request) -> dict[str, str]:
    """Return the fields of a form. If a name occurs several times, the last one counts. Raises `UsageError`."""
    body = (await request.body()).decode(errors="replace")
    try:
        return dict(parse_qsl(body, keep_blank_values=True, max_num_fields=FIELDS_MAX))
    except ValueError:
        raise UsageError(f"The form has more than {FIELDS_MAX:,} fields.") from None
