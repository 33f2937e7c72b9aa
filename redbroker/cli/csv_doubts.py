"""Refuses a CSV file that has two readings: its header may be a row, or its point may separate thousands."""

import re
from collections.abc import Sequence

from redbroker.base.errors import UsageError

VALUE = re.compile(r"[-+]?\d[\d.,:/ -]*(T\d[\d.:+-]*Z?)?|[\w.+-]+@[\w-]+\.[\w.-]+")
"""A number, a date or an email address."""
NUMBER = re.compile(
    r"""[-+]?(?:
        (?P<thousands_or_fraction> [1-9]\d{0,2}\.\d{3} )
      | (?P<decimal_point> \d*\.\d+ )
      | (?P<decimal_comma> \d[\d.]*,\d{1,2} )
    )""",
    re.VERBOSE,
)


class Doubts:
    """Looks at the header in `header_line`, and then at each row. Raises `UsageError`, also when it is created."""

    def __init__(self, header_line: int, names: Sequence[str], separator: str) -> None:
        self._header_line = header_line
        self._names = names
        self._has_decimal_comma = separator == ";"  # spreadsheets write semicolons where the comma is the decimal sign
        self._first_doubtful_cells: dict[int, tuple[int, str]] = {}  # with its line, by column
        self._decimal_point_columns: set[int] = set()
        for name in names:
            if VALUE.fullmatch(name):
                raise self._build_header_error(f"{name!r} looks like a value")

    def check_row(self, line_number: int, cells: Sequence[str]) -> None:
        """Raise if a cell repeats the name of its column. Note how the row writes numbers."""
        for column, (name, cell) in enumerate(zip(self._names, cells, strict=False)):
            if name and cell == name:
                raise self._build_header_error(f"{name!r} is also a value, in line {line_number}")
            if ("." in cell or "," in cell) and (number := NUMBER.fullmatch(cell.strip())):
                if number.lastgroup == "decimal_point":
                    self._decimal_point_columns.add(column)
                elif number.lastgroup == "decimal_comma":
                    self._has_decimal_comma = True
                else:
                    self._first_doubtful_cells.setdefault(column, (line_number, number[0]))

    def check_end(self) -> None:
        """Raise for a cell such as 1.000 in a file with decimal commas, unless its column also has one such as 1.5."""
        if not self._has_decimal_comma:
            return
        for column, (line_number, cell) in self._first_doubtful_cells.items():
            if column not in self._decimal_point_columns:
                raise UsageError(
                    f"line {line_number} has {cell!r}, which a handler reads as the number {float(cell):g}; fix: if it"
                    f" means {cell.replace('.', '')}, save the file without separators of thousands. If it is right as"
                    " it is, add --unchecked"
                )

    def _build_header_error(self, reason: str) -> UsageError:
        return UsageError(
            f"line {self._header_line} may be a row, and as the header it would be lost: {reason}; fix: add a first"
            " line that names the columns, and pass one of them as --key. If it is the header, add --unchecked"
        )
