"""`redbroker produce` on a real server."""

import json
import re
import signal
import subprocess
from pathlib import Path

import orjson
import pytest

from redbroker.cli.produce import CODECS
from tests.support.command import REDBROKER, as_json, command, failure
from tests.support.repetitions import in_long
from tests.support.servers import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("storage")]


@pytest.mark.parametrize("codec", ["zstd", *in_long(*(codec for codec in CODECS if codec != "zstd"))])
def test_lines_of_a_file_come_back_in_their_order(tmp_path: Path, codec: str) -> None:
    file = tmp_path / "lines"
    file.write_text("".join(f"key{number % 7}:{number}\n" for number in range(12_000)) + "last:without a newline")
    topic = f"orders-{codec}"
    result = command("produce", topic, "-k", ":", "-z", codec, "--file", str(file), "--format", "json")
    assert result.json["records"] == 12_001
    read = command("consume", topic, "-f", "%k:%s\\n").lines
    assert sorted(read) == sorted(file.read_text().splitlines())
    for key in range(7):
        of_key = [int(line.partition(":")[2]) for line in read if line.startswith(f"key{key}:")]
        assert of_key == sorted(of_key)


@pytest.mark.parametrize("end", [b"\n", b"\r\n", b""])
def test_a_cr_inside_the_first_line_is_stored_with_a_warning(tmp_path: Path, end: bytes) -> None:
    file = tmp_path / "lines"
    file.write_bytes(b"a:1\rb:2" + end)
    result = command("produce", "orders", "-k", ":", "--file", str(file))
    assert result.err.count("warning: line 1 has a CR") == 1
    record = as_json("consume", "orders")
    assert (record["key"], record["value"]) == ("a", "1\rb:2")


def test_lines_that_all_end_in_only_a_cr_are_refused(tmp_path: Path) -> None:
    file = tmp_path / "lines"
    file.write_bytes(b"a:1\rb:2\r")
    assert re.search("the lines end in CR.*fix: tr", failure(2, "produce", "orders", "-k", ":", "--file", str(file)))
    assert as_json("topic", "list") == []


def test_a_wrong_partition_or_line_stores_nothing(tmp_path: Path) -> None:
    file = tmp_path / "lines"
    file.write_text('{"value": 1}\n{"value": 2, "partition": 99}\n')
    assert "partitions 0 to 3, not 99" in failure(2, "produce", "orders", "--json", "--file", str(file))
    assert command("consume", "orders").out == ""


def test_an_error_says_how_to_continue(tmp_path: Path) -> None:
    command("topic", "create", "orders", "-p", "1", "-c", "max.message.bytes=2000")
    file = tmp_path / "lines"
    lines = [f"key:{number:0900}" for number in range(2_000)]
    for wrong in ("no separator", "key:" + "x" * 3_000):
        file.write_text("\n".join([*lines, wrong, "key:last"]))
        result = command("produce", "orders", "-k", ":", "--file", str(file))
        found = re.search(r"([\d,]+) records stored. To continue with line (\d+): tail -n \+(\d+) FILE", result.err)
        assert found
        file.write_text("\n".join([*lines, "key:fixed", "key:last"][int(found[2]) - 1 :]))
        assert command("produce", "orders", "-k", ":", "--file", str(file)).err == ""
        read = command("consume", "orders", "-k").lines
        assert int(found[1].replace(",", "")) == int(found[2]) - 1
        assert read == [line.replace(":", "\t") for line in [*lines, "key:fixed", "key:last"]]
        command("topic", "trim", "orders", "--before", "end", "--yes")


def test_a_pretty_printed_array_can_be_continued(tmp_path: Path) -> None:
    command("topic", "create", "orders", "-p", "1", "-c", "max.message.bytes=2000")
    objects = [{"value": "x" * size} for size in (1, 2, 3_000, 4)]
    (file := tmp_path / "lines").write_text(text := json.dumps(objects, indent=2))
    result = command("produce", "orders", "--json", "--file", str(file))
    assert "2 records stored. To continue with line 8: tail -n +8 FILE" in result.err
    file.write_text(json.dumps(objects))
    assert command("produce", "copy", "--json", "--file", str(file)).code == 0
    command("topic", "config", "copy", "--set", "max.message.bytes=2000")
    refused = command("produce", "copy", "--json", "--file", str(file))
    assert "To continue with line 1: tail -n +1 FILE. This stores 2 records twice." in refused.err
    file.write_text("\n".join(text.replace("x" * 3_000, "xxx").split("\n")[7:]))
    assert command("produce", "orders", "--json", "--file", str(file)).err == ""
    assert command("consume", "orders").lines == ["x", "xx", "xxx", "xxxx"]


def test_a_line_without_an_end_is_not_read_to_its_end(tmp_path: Path) -> None:
    command("topic", "create", "orders")
    with (file := tmp_path / "zeros").open("wb") as zeros:
        zeros.write(b"first\n")
        zeros.truncate(1 << 40)
    result = command("produce", "orders", "--file", str(file))
    assert (result.code, "line 2 has more than 1,048,588 bytes" in result.err) == (2, True)
    assert "1 record stored. To continue with line 2" in result.err


def test_texts_are_utf_8_in_every_locale(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}.items():
        monkeypatch.setenv(name, value)
    for words in (("produce", "orders", "-k", "é"), ("consume", "orders", "--key", "Zoë", "-f", "%s ñ")):
        done = subprocess.run(
            [*REDBROKER, *(word.encode() for word in words)],
            input="Zoëé1\n".encode(),
            capture_output=True,
            check=True,
            timeout=30,
        )
    assert done.stdout.decode() == "1 ñ"


def test_missing_keys_and_values_pass_through_a_pipe(tmp_path: Path) -> None:
    (file := tmp_path / "lines").write_text('{"key": "a", "value": null}\n{"value": "b"}\n')
    command("produce", "orders", "--json", "-p", "0", "--file", str(file))
    file.write_text(printed := command("consume", "orders", "-k").out)
    assert printed == "a\tNULL\nNULL\tb\n"
    words = ("produce", "copy", "-p", "0", "-k", "\\t", "--file", str(file))
    refused = command(*words)
    assert (refused.code, "--null-marker NULL" in refused.err, command("consume", "copy").out) == (2, True, "")
    command(*words, "--null-marker", "NULL")
    copied = map(orjson.loads, command("consume", "copy", "--format", "json").lines)
    assert [(each["key"], each["value"]) for each in copied] == [("a", None), (None, "b")]


def test_headers_count_towards_the_batch_size(tmp_path: Path) -> None:
    command("topic", "create", "small", "-p", "1", "-c", "max.message.bytes=2000")
    file = tmp_path / "lines"
    file.write_text("".join(f"{number}\n" for number in range(50)))
    headers = [word for number in range(9) for word in ("-H", f"name{number % 5}={'x' * 60}")]
    assert command("produce", "small", "--file", str(file), *headers).err == ""
    assert command("consume", "small").out == file.read_text()
    assert command("consume", "small", "-n", "1", "-f", "%h").out.count("=") == 9


def test_a_record_above_max_message_bytes_is_rejected(tmp_path: Path) -> None:
    command("topic", "create", "small", "-p", "1", "-c", "max.message.bytes=2000")
    file = tmp_path / "lines"
    file.write_text("".join("x" * 900 + "\n" for _ in range(10)))
    assert as_json("produce", "small", "--file", str(file))["records"] == 10
    file.write_text("x" * 2_000)
    result = command("produce", "small", "--file", str(file))
    assert result.code == 1
    assert "MESSAGE_TOO_LARGE" in result.err
    fix = "redbroker topic config small --set max.message.bytes=4096"
    assert f"exceeds max.message.bytes of small, 2000. Fix: {fix}" in " ".join(result.err.split())
    command(*fix.split()[1:])
    assert command("produce", "small", "--file", str(file)).err == ""
    assert len(command("consume", "small").lines) == 11


def test_produce_applies_the_topic_configs(tmp_path: Path) -> None:
    command("topic", "create", "state", "-c", "cleanup.policy=compact", "-c", "message.timestamp.type=LogAppendTime")
    (file := tmp_path / "lines").write_text('{"value": 1, "key": "a", "timestamp": 5}')
    assert command("produce", "state", "--json", "--file", str(file)).code == 0
    assert as_json("consume", "state")["timestamp"] > 1_700_000_000_000
    assert "so its records need a key" in failure(1, "produce", "state", "--file", str(file))


def test_ctrl_c_ends_the_wait_for_a_line() -> None:
    command("topic", "create", "typed")
    words = [*REDBROKER, "produce", "typed"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as running:
        assert running.stdin
        assert running.stderr
        running.stdin.write("one\n")
        running.stdin.flush()
        wait_until(lambda: command("consume", "typed").out == "one\n")  # after that it waits for the second line
        running.send_signal(signal.SIGINT)
        assert running.wait(10) == 130
        assert running.stderr.read() == ""


def test_a_new_topic_is_reported_once(tmp_path: Path) -> None:
    (file := tmp_path / "lines").write_bytes(b"a\n")
    words = ("produce", "misspelt", "--file", str(file))
    results = [command(*words) for _ in range(2)]
    assert [each.code for each in results] == [0, 0]
    assert [each.err for each in results] == ["created misspelt with 4 partitions\n", ""]


def test_records_that_retention_deletes_soon_cause_one_warning(tmp_path: Path) -> None:
    old = '{"value": "a", "timestamp": "2013-01-01T10:00:00Z"}\n'
    new = '{"value": "b"}\n'
    (file := tmp_path / "lines").write_text(old + new + old)
    result = command("produce", "flights", "--json", "--file", str(file))
    assert result.err.count("flights keeps records for 7 d 0 h, and some are from 2013-01-01") == 1
    assert "first run: redbroker topic config flights --set retention.ms=-1" in result.err
    assert command("topic", "config", "flights", "--set", "retention.ms=-1").code == 0
    assert command("produce", "flights", "--json", "--file", str(file)).err == ""


def test_a_wrong_file_creates_no_topic() -> None:
    assert command("produce", "typo", "--json", "--file", __file__).code == 2
    assert "typo" not in command("topic", "list").out
    assert command("produce", "empty", "--file", "/dev/null").err == "created empty with 4 partitions\n"


def produce_from_pipe(content: bytes, *words: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run([*REDBROKER, "produce", *words], input=content, capture_output=True, check=False, timeout=120)


@pytest.mark.parametrize(
    ("content", "words", "reason"),
    [
        pytest.param(b"a\n", ["-p", "4"], "partitions 0 to 3, not 4", id="partition"),
        pytest.param(b'{\n"value": 1\n', ["--json"], "has no end", id="open object"),
        pytest.param(b'{"value": 1, "timestamp": -5}\n', ["--json"], "before 1970", id="timestamp"),
        pytest.param(b"x" * 1_048_580 + b"\n", [], "first run: redbroker topic create typo", id="size"),
    ],
)
def test_rejected_lines_create_no_topic(tmp_path: Path, content: bytes, words: list[str], reason: str) -> None:
    (file := tmp_path / "lines").write_bytes(content)
    assert reason in command("produce", "typo", *words, "--file", str(file)).err
    assert reason in produce_from_pipe(content, "typo", *words).stderr.decode()
    assert as_json("topic", "list") == []


def test_a_file_is_checked_to_its_end_before_it_creates_a_topic(tmp_path: Path) -> None:
    (file := tmp_path / "lines").write_text(f"key:{'x' * 1_000}\n" * 2_000 + "no separator\n")
    assert "line 2001 has no key separator" in failure(2, "produce", "typo", "-k", ":", "--file", str(file))
    assert as_json("topic", "list") == []


def test_a_checked_file_is_sent_from_where_the_shell_has_left_it(tmp_path: Path) -> None:
    (file := tmp_path / "lines").write_text("title\nNULL\n")
    with file.open("rb", buffering=0) as stdin:
        stdin.readline()
        done = subprocess.run([*REDBROKER, "produce", "new"], stdin=stdin, capture_output=True, text=True, check=True)
    assert done.stderr.count("warning: line 1 has NULL") == 1
    assert command("consume", "new").lines == ["NULL"]


def test_an_open_pipe_creates_its_topic_with_the_first_line() -> None:
    with subprocess.Popen([*REDBROKER, "produce", "live"], stdin=subprocess.PIPE, bufsize=0) as running:
        assert running.stdin
        running.stdin.write(b"one\n")
        wait_until(lambda: command("consume", "live").out == "one\n")
    assert running.returncode == 0


@pytest.mark.parametrize(
    ("encoding", "words"),
    [
        ("utf-8", []),
        ("utf-16", []),
        ("cp1252", ["--encoding", "Windows-1252"]),
        ("utf-8-sig", ["--encoding", "windows-1252"]),
    ],
)
def test_a_row_becomes_an_object_of_strings(tmp_path: Path, encoding: str, words: list[str]) -> None:
    (file := tmp_path / "rows").write_bytes("ID;Preis €;Note\r\n007;1,50;NULL\r\n".encode(encoding))
    result = command("produce", "rows", "--csv", "--key", "id", *words, "-p", "2", "-H", "a=b", "--file", str(file))
    assert result.err.splitlines() == [
        "rows begin below the header in line 1: 'ID', 'Preis €', 'Note'",
        "created rows with 4 partitions",
    ]
    assert (
        command("consume", "rows", "-f", "%p %h %k %s").out == '2 a=b 007 {"ID":"007","Preis €":"1,50","Note":"NULL"}'
    )


@pytest.mark.parametrize(
    ("last_row", "reason"),
    [("1,2,3", "line 2002 has 3 cells"), ("1," + "x" * 1_100_000, "The record is in line 2002")],
    ids=["cells", "size"],
)
def test_a_wrong_last_row_in_a_pipe_sends_nothing(last_row: str, reason: str) -> None:
    rows = [{"id": str(number), "text": "x" * 1_000} for number in range(2_000)]
    table = "id,text\n" + "".join(f"{row['id']},{row['text']}\n" for row in rows)
    words = ("rows", "--csv", "--key", "id")
    assert reason in produce_from_pipe((table + last_row).encode(), *words).stderr.decode()
    assert as_json("topic", "list") == []
    command("topic", "create", "rows", "-p", "1")
    assert reason in produce_from_pipe((table + last_row).encode(), *words).stderr.decode()
    [note] = produce_from_pipe(table.encode(), *words).stderr.splitlines()
    assert note.startswith(b"rows begin below the header in line 1: ")
    assert [json.loads(line) for line in command("consume", "rows").lines] == rows


@pytest.mark.parametrize("table", ["id;count\na;1.000\n", "id;2030\na;1.000\n"])
def test_ambiguous_csv_is_sent_only_unchecked(tmp_path: Path, table: str) -> None:
    (tmp_path / "rows.csv").write_text(table)
    words = ("produce", "rows", "--csv", "--key", "id", "--file", str(tmp_path / "rows.csv"))
    assert "--unchecked" in command(*words).err
    assert as_json("topic", "list") == []
    assert command(*words, "--unchecked").code == 0
    assert [list(json.loads(line).values()) for line in command("consume", "rows").lines] == [["a", "1.000"]]


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (["--csv"], "add --key COLUMN"),
        (["--key", "id"], "if the file is CSV, use --csv"),
        (["--key", "id", "-k", ";"], "cannot be combined"),
        (["--encoding", "cp1252"], "add --csv"),
        (["--csv", "--key", "id", "-k", ";"], "cannot be combined"),
        (["--csv", "--key", "id", "--encoding", "base64"], "not base64"),
    ],
)
def test_wrong_options_for_csv_are_rejected(words: list[str], reason: str) -> None:
    assert reason in failure(2, "produce", "rows", *words, "--file", __file__)
