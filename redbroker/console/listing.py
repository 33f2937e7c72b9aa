"""Lists that their URL filters, sorts and divides into pages: `?q=PART_OF_A_NAME&sort=-lag&page=2`."""

import math
import re
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

if TYPE_CHECKING:
    from starlette.requests import Request


class Listing:
    """Filters, sorts and paginates a table as the URL asks: `?q=PART_OF_A_NAME&sort=-lag&page=2`.

    Templates use it for the column headers, and for links to other pages. `rows_max` is the size of a page. `columns`
    maps each sortable column to its sort key; the first one must be the name, which breaks ties. `sort` is the default
    order.
    """

    def __init__(
        self, request: Request, rows_max: int, columns: Mapping[str, Callable[[Any], Any]] | None = None, sort: str = ""
    ) -> None:
        self._path = request.url.path
        self._query = dict(request.query_params)
        self._query.pop("result", None)  # links must not repeat the message about the last change
        self._rows_max = rows_max
        self._columns = columns or {}
        self.name_filter = self._query.get("q", "").strip()
        """The string that the names of the listed rows contain."""
        requested_sort = self._query.get("sort", "")
        self.sort = requested_sort if requested_sort.removeprefix("-") in self._columns else sort
        """The name of a column. With `-`, the largest comes first."""
        self.page_number = 1
        self.page_count = 1
        self.total = 0
        """The number of rows on all pages."""

    def matches(self, name: str) -> bool:
        """Return True if the name contains `name_filter`. Upper and lower case are the same."""
        return self.name_filter.casefold() in name.casefold()

    def select_page[Row](self, rows: Iterable[Row]) -> list[Row]:
        """Sort all rows, and return those of the requested page, or of the last one if there are fewer pages.

        This also sets `total`, `page_count` and `page_number`.
        """
        sorted_rows = list(rows)
        if self._columns:
            name_key = next(iter(self._columns.values()))
            sorted_rows.sort(key=name_key)  # the next sort is stable, so rows that are equal in it stay sorted by name
            sorted_rows.sort(key=self._columns[self.sort.removeprefix("-")], reverse=self.sort.startswith("-"))
        self.total = len(sorted_rows)
        self.page_count = max(1, math.ceil(self.total / self._rows_max))
        page_parameter = self._query.get("page", "")
        requested_page = int(page_parameter) if re.fullmatch(r"\d{1,9}", page_parameter, re.ASCII) else 1
        self.page_number = min(max(1, requested_page), self.page_count)
        start = (self.page_number - 1) * self._rows_max
        return sorted_rows[start : start + self._rows_max]

    def build_url(self, **changes: str | int) -> str:
        """Return the URL of this list with changed parameters. Empty ones are left out, and so is `page=1`."""
        parameters = self._query | {name: str(value) for name, value in changes.items()}
        needed = {name: value for name, value in parameters.items() if value and (name, value) != ("page", "1")}
        return f"{self._path}?{urlencode(needed)}" if needed else self._path
