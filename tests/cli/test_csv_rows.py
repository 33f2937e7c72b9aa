"""CSV files as people save them give the same rows, or an error that names the line and the fix."""

import csv
import io
import re

import pytest

from redbroker.base.errors import UsageError
from redbroker.cli import csv_rows
from redbroker.cli.csv_rows import CsvTable

pytestmark = pytest.mark.slow

ROWS = [{"faa": "04G", "name": 'Zürich, "Kloten"; CH', "alt": "007"}, {"faa": "JFK", "name": "New\nYork", "alt": ""}]
TABLE = 'faa~name~alt$04G~"Zürich, ""Kloten""; CH"~007$JFK~"New\nYork"~$'
"""`~` stands for the separator, and `$` for the end of a row."""


def open_table(content: str | bytes, key_column: str = "faa", *, refuses_doubts: bool = True) -> CsvTable:
    encoded = content.encode() if isinstance(content, str) else content
    file = io.TextIOWrapper(io.BytesIO(encoded), "utf-8", "surrogateescape", newline="")
    return CsvTable(file, key_column, refuses_doubts=refuses_doubts)


def read(content: str | bytes, *, refuses_doubts: bool = True) -> list[dict[str, str]]:
    return [cells for _, cells in open_table(content, refuses_doubts=refuses_doubts).read_rows()]


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("separator", [",", ";", "\t", "|", ", ", "; "])
@pytest.mark.parametrize(
    "table",
    [
        pytest.param(TABLE, id="plain"),
        pytest.param(TABLE.removesuffix("$"), id="no final line end"),
        pytest.param("$" + TABLE.replace("$", "$$~~$ $"), id="blank rows"),
        pytest.param(TABLE.replace("$", "~$"), id="all end in a separator"),
        pytest.param(TABLE.replace("$", "~$", 1), id="the header ends in a separator"),
        pytest.param(TABLE.replace("$", "~$").replace("~$", "$", 1), id="the rows end in a separator"),
        pytest.param(TABLE.replace("faa~name~alt", '"faa"~"name"~"alt"'), id="quoted header"),
        pytest.param(TABLE.replace("faa~name~alt", " faa ~name ~alt "), id="spaces around names"),
        pytest.param('Airports, by "faa"$"Source": FAA$$' + TABLE, id="title"),
        pytest.param("FAA~~$Exported~2030-01-02~$~~$" + TABLE, id="title from a spreadsheet"),
        pytest.param("faa~2030~$" + TABLE, id="the title has the name of the key"),
        pytest.param(TABLE.replace("~", "~~"), id="empty columns"),
    ],
)
def test_each_form_gives_the_same_rows(
    table: str, separator: str, line_end: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert read(table.replace("~", separator).replace("$", line_end)) == ROWS
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(("first_line", "separator"), [("sep=;", ";"), ('"sep=,"', ","), ("sep=:", ":")])
def test_the_first_line_can_name_the_separator(first_line: str, separator: str) -> None:
    table = open_table(f"{first_line}${TABLE}".replace("~", separator).replace("$", "\r\n"))
    assert list(table.read_rows()) == [(3, ROWS[0]), (4, ROWS[1])]


def test_the_key_decides_between_separators() -> None:
    assert read("faa;lat, lon, alt\nZRH;1,2,3\n") == [{"faa": "ZRH", "lat, lon, alt": "1,2,3"}]
    assert read("sep=;\na,faa,b;faa\n1,2,3;4\n") == [{"a,faa,b": "1,2,3", "faa": "4"}]
    assert read("faa\na;b\nfaa\n", refuses_doubts=False) == [{"faa": "a;b"}, {"faa": "faa"}]


def test_the_key_may_have_another_case() -> None:
    assert open_table("FAA,Name\n").key_name == "FAA"
    assert open_table("FAA,faa\n").key_name == "faa"


def test_the_index_of_a_data_frame_needs_no_name() -> None:
    assert read(",faa\n0,ZRH\n") == [{"": "0", "faa": "ZRH"}]


def test_an_unnamed_last_column_is_stored_where_it_is_filled() -> None:
    assert read("faa,,name,\nJFK,,a,\nZRH,,b,new\n") == [
        {"faa": "JFK", "name": "a"},
        {"faa": "ZRH", "name": "b", "": "new"},
    ]


@pytest.mark.parametrize(
    "content",
    [
        "faa,count\nZRH,1\nfaa,2\n",
        ",faa,count\n0,faa,2\n",
        "faa,DE\nZRH,CH\nMUC,DE\n",
        "faa,2029,2030\nZRH,1,2\n",
        "faa,2030-01-02T10:00:00Z\nZRH,2030-01-03T10:00:00Z\n",
        "faa,ann@example.com\nZRH,bob@example.com\n",
    ],
)
def test_a_header_that_may_be_a_row_is_rejected_unless_the_user_confirms_it(content: str) -> None:
    with pytest.raises(UsageError, match=r"line 1 may be a row, .* would be lost: .*; fix: add a .*--unchecked"):
        read(content)
    assert read(content, refuses_doubts=False) == list(csv.DictReader(io.StringIO(content)))


@pytest.mark.parametrize(
    "content", ["faa,tags\nZRH,a|faa|b|c\nJFK,d\n", "faa,q1,2nd,24h\nZRH,faa,q1,2\n", ",faa\n,ZRH\n"]
)
def test_a_header_of_words_needs_no_confirmation(content: str) -> None:
    assert read(content)[0]["faa"] == "ZRH"


@pytest.mark.parametrize(
    ("key_column", "reason"),
    [
        ("id", "line 1 has no column 'id', but '1', 'tea'; fix: if these are values, add a first line"),
        ("cups", "line 1 has no column 'cups'"),
        ("1", "line 1 may be a row, .* '1' looks like a value"),
        ("tea", "line 1 may be a row, .* '1' looks like a value"),
    ],
)
def test_a_file_without_a_header_is_rejected(key_column: str, reason: str) -> None:
    with pytest.raises(UsageError, match=reason):
        open_table("1,tea\n2,cups\n3,pots\n", key_column)


def test_spaces_that_may_be_text_are_kept(capsys: pytest.CaptureFixture[str]) -> None:
    assert read('faa, name\nZRH, " a ""b"" "\n') == [{"faa": "ZRH", "name": ' a "b" '}]
    assert capsys.readouterr().err == ""
    table = open_table("faa,name\nZRH, a\nJFK, b\n")
    for _ in range(2):
        assert [cells["name"] for _, cells in table.read_rows()] == [" a", " b"]
    [warning] = capsys.readouterr().err.splitlines()
    assert warning.startswith("warning: line 2 has spaces around ' a'")


@pytest.mark.parametrize(
    "content",
    [
        "faa;count\nZRH;1.000\nJFK;12\n",
        "faa;count;lat\nZRH;1.000;47.4\n",
        "faa;count\nZRH;1.000\nJFK;1.250.000\n",
        "faa\tcount\tfee\nZRH\t1.000\t7\nJFK\t3\t19,90\n",
        'faa,count\nZRH,1.000\nJFK,"1.250,5"\n',
    ],
)
def test_a_point_that_may_separate_thousands_is_rejected(content: str) -> None:
    with pytest.raises(UsageError, match=r"line 2 has '1.000', .* the number 1; fix: if it means 1000, .*--unchecked"):
        read(content)
    assert read(content, refuses_doubts=False)[0]["count"] == "1.000"


@pytest.mark.parametrize(
    "content",
    [
        "faa,count\nZRH,1.000\nJFK,1.500\n",
        'faa,count,name\nZRH,1.000,"Zurich, CH"\n',
        "faa\tcount\nZRH\t1.000\n",
        "faa;count\nZRH;1.000\nJFK;0.125\n",
        "faa;count\nZRH;1.000\nJFK;1.5\n",
        "faa;count;day;host\nZRH;1234.500;04.01.2027;10.100.100.100\n",
    ],
)
def test_a_point_that_is_the_decimal_sign_is_accepted(content: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert read(content)
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"\n", "the input is empty"),
        (b"Airports\ncode,name\n", "line 2 has no column 'faa', but 'code', 'name'"),
        (b"faa,,,name\nZRH,a,,b\nJFK,,c,d\n", "line 3 fills a second column without a name"),
        (b"code;name\n", "line 1 has no column 'faa', but 'code', 'name'"),
        (b"Faa,FAA\n", "line 1 has the columns 'Faa', 'FAA'"),
        (b"faa,a,a \n", "line 1 has 2 columns named 'a'"),
        (b"a,faa,b;faa\n", "line 1 can be split at ',' or at ';'"),
        (b'faa,name\nJFK,"New\nYork"\nZRH,Zurich,CH\n', "line 4 has 3 cells, .* header has 2 columns"),
        (b"faa,name\nZRH,Zurich,CH\n", "line 2 has 3 cells"),
        (b"faa,name,\nJFK,NY\nZRH,Zurich,CH\n", "line 3 has 3 cells"),
        (b"faa,name,\nJFK,NY,\nZRH,Zurich,CH,\n", "line 3 has 4 cells"),
        (b"faa,name,tz\nJFK,NY,\nZRH,Zurich,CH,\n", "line 3 has 4 cells, unlike the lines above it"),
        (b"faa,name\nZRH,Zurich\n(1 row)\n", "line 3 has 1 cell, .* header has 2 columns; fix: add a"),
        (b'faa,name\nZRH,"Zurich\nJFK,NY\n', "the row in line 2 has a wrong quote"),
        (b'faa,name\nZRH,"a \\"b\\""\n', "the row in line 2 has a wrong quote"),
        (b"faa,name\nZRH,a\n\xef\xbb\xbffaa,name\n", "line 3 repeats the header"),
        (b"faa,name\nZRH,Z\xfcrich\n", "line 2 is not UTF-8; fix: .*--encoding windows-1252"),
        (b"faa,name\nZRH,Z\xc3\xbcrich\nZRH,Z\xfcrich\n", "line 3 is not UTF-8, but earlier lines are"),
        ("faa,name\n".encode("utf-16-le"), "line 1 has zero bytes"),
    ],
)
def test_a_wrong_table_is_rejected_with_its_line_and_a_fix(content: bytes, reason: str) -> None:
    with pytest.raises(UsageError, match=reason) as raised:
        read(content)
    assert re.search("; fix: .", str(raised.value))


def test_an_open_quote_is_not_read_to_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(read(f"faa\n{'x' * 200_000}\n")[0]["faa"]) == 200_000  # above the default limit of the module csv
    monkeypatch.setattr(csv_rows, "TEXT_CHARS_MAX", 1_000)
    with pytest.raises(UsageError, match="line 2 has no end within 1,000 characters"):
        read("faa\n" + "x," * 1_000)
    table = open_table('faa,name\nZRH,"a\n' + "JFK,b\n" * 1_000)
    with pytest.raises(UsageError, match=r"the row in line 2 has a wrong quote .field larger than field limit"):
        list(table.read_rows())
