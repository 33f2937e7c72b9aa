"""Lines of text become records."""

import json

import pytest

from redbroker.base.errors import UsageError
from redbroker.cli.line_records import LineParser
from redbroker.wire.records import Record


def lines(*, key: bytes | None = None, json: bool = False, partition: int | None = None) -> LineParser:
    return LineParser(separator=key, json=json, headers=[("source", b"test")], partition=partition)


def test_a_line_is_a_value() -> None:
    [(partition, record)] = lines().parse([b"hello\r"])
    assert (partition, record.key, record.value, record.headers) == (None, None, b"hello", [("source", b"test")])


def test_the_first_separator_ends_the_key() -> None:
    [(_, record)] = lines(key=b":").parse([b"a:b:c"])
    assert (record.key, record.value) == (b"a", b"b:c")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (b"a:b\nab", "line 2 has no key separator"),
        (b"a:1\n\nb:2", "line 2 is empty"),
        (b"a:NULL", "line 1 has NULL.*--null-marker"),
        (b"NO_HEADERS:a:1", "kafka-console-consumer adds it"),
        (b'a:1\n"b:c":2', "line 2 has the key separator inside quotes"),
    ],
)
def test_an_ambiguous_line_is_rejected(text: bytes, reason: str) -> None:
    with pytest.raises(UsageError, match=reason):
        list(lines(key=b":").parse(text.split(b"\n")))


def test_files_of_windows_and_of_editors_are_the_same_records() -> None:
    for text in (b"a:1\nb:2", b"a:1\r\nb:2\r", b"\xef\xbb\xbfa:1\n\xef\xbb\xbfb:2"):
        found = [(record.key, record.value) for _, record in lines(key=b":").parse(text.split(b"\n"))]
        assert found == [(b"a", b"1"), (b"b", b"2")]


def test_text_that_is_probably_wrong_is_reported_once(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [b"a,1", b'b,"{""id"": 2}"', b'"c","3"']
    assert [record.value for _, record in lines(key=b",").parse(rows)] == [b"1", b'"{""id"": 2}"', b'"3"']
    assert capsys.readouterr().err.count("warning: line 2 has quotes") == 1
    assert len(list(lines(key=b":").parse([b"null:1", b"a:null"]))) == 2
    assert capsys.readouterr().err.count("warning: line 1 has null") == 1
    assert len(list(lines().parse([b"a", b"NULL"]))) == 2
    assert capsys.readouterr().err.count("warning: line 2 has NULL") == 1
    assert len(list(lines().parse([b"a\0", b"\0"]))) == 2
    assert capsys.readouterr().err.count("warning: line 1 has zero bytes") == 1
    assert len(list(lines(key=b",").parse([b"Key,Value", b"a,1"]))) == 2
    assert capsys.readouterr().err.count("warning: line 1 has the names of columns") == 1
    for key, rows in ((None, [b"a\r", b"b\rc\r"]), (b":", [b"a:1\r", b"b:2\rc:3"]), (b":", [b"a:1", b"b:2\r\r"])):
        assert len(list(lines(key=key).parse(rows))) == 2
        assert capsys.readouterr().err.count("warning: line 2 has a CR") == 1
    assert list(lines(key=b":").parse([b'"a":"JSON"']))
    assert capsys.readouterr().err == ""


def test_no_field_is_dropped_in_silence(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(UsageError, match="line 2 is not a record: 'id' would be lost"):
        list(lines(json=True).parse([b'{"value": 1}', b'{"value": 1, "id": 2}']))
    exported = [b'{"value": 1, "offset": 3, "%b": 1}' % name for name in (b"topic", b"size", b"size", b"epoch")]
    assert len(list(lines(json=True).parse(exported))) == 4
    assert [warning.split(",")[0] for warning in capsys.readouterr().err.splitlines()] == [
        "warning: line 2 has the field 'size'",
        "warning: line 4 has the field 'epoch'",
    ]


def parse_events(text: str) -> list[Record]:
    parser = LineParser(separator=None, json=True, headers=[], partition=None, key_field="id")
    return [record for _, record in parser.parse(text.encode().split(b"\n"))]


@pytest.mark.parametrize("layout", ["lines", "array", "indented"])
def test_an_event_is_stored_whole_with_a_field_as_its_key(layout: str) -> None:
    ids = [1_790_000_000_000_000_001, 2**70 + 1, "007", "Zoë", None]
    events = [{"id": event_id, "value": {"base64": "?"}, "offset": 2**70 + 3} for event_id in ids]
    text = json.dumps(events, indent=2 if layout == "indented" else None)
    if layout == "lines":
        text = "\r\n\r\n".join(map(json.dumps, events))
    records = parse_events(text)
    assert [json.loads(record.value or b"") for record in records] == events
    assert [record.key for record in records] == [event_id and str(event_id).encode() for event_id in ids]
    assert not any(b"\n" in (record.value or b"") for record in records)


def test_an_event_without_the_key_is_rejected() -> None:
    with pytest.raises(UsageError, match="line 2 is not a record: expected an object with the field 'id'"):
        parse_events('{"id": 1}\n{"ID": 2}')


def test_a_marker_stands_for_a_missing_key_or_value() -> None:
    for marker, found in ((b"NULL", (None, None)), (b"", (b"NULL", b"NULL")), (b"null", (b"NULL", b"NULL"))):
        [(_, record)] = LineParser(separator=b":", json=False, headers=[], partition=None, null_marker=marker).parse(
            [b"NULL:NULL"]
        )
        assert (record.key, record.value) == found


@pytest.mark.parametrize(
    "line", [b"{{", b"[1]", b'{"key": 1}', b'{"value": 1, "timestamp": "x"}', b'{"value": {"base64": "?"}}']
)
def test_a_wrong_line_is_rejected_with_its_number(line: bytes) -> None:
    with pytest.raises(UsageError, match="line 1 is not a record"):
        list(lines(json=True).parse([line]))


OBJECTS = [{"value": {"id": 1, "more": {}}, "headers": {"a": "b"}}, {"value": {"id": 2, "more": {"c": {"d": 3}}}}]


@pytest.mark.parametrize(
    "text",
    [
        "\n".join(map(json.dumps, OBJECTS)),
        "\ufeff" + "\n\ufeff".join(json.dumps(each, indent="\t") for each in OBJECTS),
        json.dumps(OBJECTS),
        json.dumps(OBJECTS, indent=2).replace("\n", "\r\n"),
        "[\n" + ",\n".join(map(json.dumps, OBJECTS)) + "\n]\n",
    ],
)
def test_json_in_any_layout_gives_the_same_records(text: str) -> None:
    read = lines(json=True)
    found = [*read.parse(text.encode().split(b"\n"))]
    read.require_complete()
    assert [record.value for _, record in found] == [b'{"id":1,"more":{}}', b'{"id":2,"more":{"c":{"d":3}}}']


def test_an_object_without_an_end_is_rejected() -> None:
    read = lines(json=True)
    assert len([*read.parse([b'{"value": 1}', b"{", b'  "value": {', b"  }"])]) == 1
    assert read.next_record_line == 2
    with pytest.raises(UsageError, match="line 2 is not a record: the object that begins here has no end"):
        read.require_complete()
