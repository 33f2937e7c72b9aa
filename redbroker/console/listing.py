"""Lists that their URL filters, sorts and divides into pages: `?q=PART_OF_A_NAME&sort=-lag&page=2`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

if TYPE_CHECKING:
    from starlette.requests import Request


class Listing:
    """What the URL of a list asks for. Templates use it for the heads of columns, and for links to other pages.

    `columns` has a sort key for each column, first that of the name. `sort` is the order if the URL has none.
    """

    def __init__(
        self, request: Request, rows_max: int, columns: Mapping[str, Callable[[Any], Any]] | None = None, sort: str = ""
    ) -> None:
        self._path = request.url.path
        self._query = dict(request.query_params)
        self._query.pop("result", None)  # of a change before this page
        self._rows_max = rows_max
        self._columns = columns or {}
        self.part = self._query.get("q", "").strip()
        asked = self._query.get("sort", "")
        self.sort = asked if asked.removeprefix("-") in self._columns else sort
        """The name of a column. With `-`, the largest comes first."""
        self.number = 1
        self.pages = 1
        self.total = 0
        """The number of rows on all pages."""

    def fits(self, name: str) -> bool:
        """Return True if the name contains `part`. Upper and lower case are the same."""
        return self.part.casefold() in name.casefold()

    def page(self, rows: Iterable[Any]) -> list[Any]:
        """Sort all rows, and return those of the wanted page, or of the last one if there are fewer."""
        ordered = list(rows)
        if self._columns:
            ordered.sort(key=next(iter(self._columns.values())))
            ordered.sort(key=self._columns[self.sort.removeprefix("-")], reverse=self.sort.startswith("-"))
        self.total = len(ordered)
        self.pages = max(1, -(-self.total // self._rows_max))
        asked = self._query.get("page", "")
        self.number = min(max(1, int(asked) if re.fullmatch(r"\d{1,9}", asked, re.ASCII) else 1), self.pages)
        return ordered[(self.number - 1) * self._rows_max : self.number * self._rows_max]

    def url(self, **changes: str | int) -> str:
        """Return the URL with other parameters. An empty one is removed, and so is the number of the first page."""
        wanted = self._query | {name: str(value) for name, value in changes.items()}
        kept = {name: word for name, word in wanted.items() if word and (name, word) != ("page", "1")}
        return self._path + (f"?{urlencode(kept)}" if kept else "")
