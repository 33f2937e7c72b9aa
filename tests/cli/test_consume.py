"""How records are printed."""

import asyncio
import os
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

import orjson
import pytest

from redbroker.admin.over_redis import OverRedis
from redbroker.admin.records.reader import Reader
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.cli import grep
from redbroker.cli.consume import build_json_formatter, build_text_formatter
from redbroker.engine.log.log import Append
from redbroker.features.tier.bucket import Bucket, MissingObject
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.command import REDBROKER, command, failure, own_process
from tests.support.kafka_port import serving
from tests.support.servers import Server
from tests.support.tiered import copied_topic, tiered_engine

pytestmark = pytest.mark.slow


RECORD = Record(7, 1_700_000_000_000, b"k", b"v", [("a", b"1"), ("b", None)])


def test_a_format_names_every_part_of_a_record() -> None:
    assert build_text_formatter("t", "%t %p %o %T %k %s %h\\n")(3, RECORD) == b"t 3 7 1700000000000 k v a=1,b=NULL\n"


def test_unknown_letters_of_a_format_are_printed_unchanged() -> None:
    assert build_text_formatter("t", "100%% %q \\x é%")(0, RECORD) == "100% %q \\x é%".encode()


def test_json_encodes_binary_data_as_base64() -> None:
    printed = orjson.loads(build_json_formatter("t")(3, RECORD._replace(value=b"\xff\x00")))
    assert printed["value"] == {"base64": "/wA="}
    assert (printed["topic"], printed["partition"], printed["offset"], printed["key"]) == ("t", 3, 7, "k")
    assert printed["headers"] == [["a", "1"], ["b", None]]


@pytest.fixture
def numbers(storage: Server, tmp_path: Path) -> None:
    """A topic `numbers` of two partitions: 0 to 9 in partition 0, 10 to 19 in partition 1."""
    command("topic", "create", "numbers", "-p", "2")
    for partition in (0, 1):
        file = tmp_path / str(partition)
        file.write_text("".join(f"{partition * 10 + number}\n" for number in range(10)))
        command("produce", "numbers", "-p", str(partition), "--file", str(file))


@pytest.mark.usefixtures("numbers")
def test_the_start_position_applies_to_each_partition() -> None:
    assert command("consume", "numbers", "-p", "0").lines == [str(number) for number in range(10)]
    assert sorted(command("consume", "numbers", "-o", "-2").lines) == ["18", "19", "8", "9"]
    assert sorted(command("consume", "numbers", "-o", "9").lines) == ["19", "9"]
    assert len(command("consume", "numbers", "-o", "@1h").lines) == 20
    assert command("consume", "numbers", "-o", "end").lines == []


@pytest.mark.usefixtures("numbers")
def test_reading_stops_after_a_count_or_before_a_position() -> None:
    assert command("consume", "numbers", "-p", "1", "-n", "3").lines == ["10", "11", "12"]
    assert sorted(command("consume", "numbers", "--until", "2").lines) == ["0", "1", "10", "11"]
    assert command("consume", "numbers", "-p", "0", "-o", "3", "--until", "-5").lines == ["3", "4"]
    assert command("consume", "numbers", "--until", "@1h").lines == []
    for late in ("@1ms", "@2099-12-31", "1767225600"):
        assert len(command("consume", "numbers", "--until", late).lines) == 20
        assert (command("consume", "numbers", "-o", late).code == 0) == late.startswith("@")
    assert "choose one of them" in failure(2, "consume", "numbers", "--until", "5", "--follow")


KEY_WITHOUT_VALUE = [
    "numbers --key",
    "--key numbers",
    "numbers --key -p 0",
    "--key -p 0 numbers",
    "numbers -p 0 --key",
    "numbers --key --grep=7",
    "numbers --key -p0",
    "numbers --key -kn100",
    "numbers --key -ostart",
]


@pytest.mark.usefixtures("numbers")
def test_a_key_option_without_a_value_is_an_error() -> None:
    for words in KEY_WITHOUT_VALUE:
        assert command("consume", *words.split()).code == 2, words
    assert "--key needs a value" in failure(2, "consume", "numbers", "--key", "--headers")


@pytest.mark.usefixtures("numbers")
def test_a_key_can_begin_with_a_minus(tmp_path: Path) -> None:
    (file := tmp_path / "lines").write_text("".join(f"{key}:{key}\n" for key in ("-1", "-", "--", "-parent", "-H")))
    command("produce", "signs", "--key-separator", ":", "--file", str(file))
    for words in ["--key -1", "--key -", "--key --", "--key -parent", "--key=-H"]:
        assert set(command("consume", "signs", *words.split()).lines) == {words[len("--key ") :]}, words


@pytest.mark.usefixtures("numbers")
def test_records_are_filtered_by_key_and_by_a_regular_expression(tmp_path: Path) -> None:
    file = tmp_path / "lines"
    file.write_text("a:one\nb:two\n:drei\na:v\u00efer\n")
    command("produce", "named", "--key-separator", ":", "-H", "trace=abc", "--file", str(file))
    assert command("consume", "named", "--key", "a").lines == ["one", "v\u00efer"]
    assert command("consume", "named", "--key", "").lines == ["drei"]
    assert command("consume", "--key", "a", "named").lines == ["one", "v\u00efer"]
    assert command("consume", "named", "--grep", "^v.er$", "--keys").lines == ["a\tv\u00efer"]
    assert command("consume", "named", "--grep", "(?i)O", "--key", "b").lines == ["two"]
    assert len(command("consume", "named", "--grep", "^abc$").lines) == 4
    assert command("consume", "numbers", "--grep", "[37]", "-n", "3", "-p", "0").lines == ["3", "7"]
    result = command("consume", "named", "--grep", "(")
    assert (result.code, "--grep takes a regular expression" in result.err) == (2, True)


@pytest.mark.usefixtures("numbers")
def test_an_expression_that_needs_too_long_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grep, "TICK_S", 0.02)
    (file := tmp_path / "lines").write_text(("a" * 20 + "b\n") * 100)
    command("produce", "named", "--file", str(file))
    assert len(command("consume", "named", "--grep", "^a+b$").lines) == 100
    assert "--grep is too slow" in failure(2, "consume", "named", "--grep", "^(a+)+$")


@pytest.mark.usefixtures("numbers")
def test_follow_waits_for_new_records(tmp_path: Path) -> None:
    later = tmp_path / "later"
    later.write_text("20\n21\n")
    producing = threading.Timer(0.5, lambda: own_process("produce", "numbers", "-p", "0", "--file", str(later)))
    producing.start()
    try:
        assert command("consume", "numbers", "-o", "end", "--follow", "-n", "2").lines == ["20", "21"]
    finally:
        producing.join()


@pytest.mark.virtual_time
async def test_consume_survives_a_redis_master_that_is_away_for_a_moment(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = Settings(storage_url=valkey.unix_url, storage_timeout_ms=1_000)
    async with open_engine(settings) as engine:
        topic = await engine.topics.create("numbers", 2)
        batch = build_batch([Record(0, 1_000, b"k", b"v")])
        await engine.log.append([Append.of(topic, 1, batch)], acks=1, timeout_ms=1_000)
        read = engine.log.read
        rejections = 2

        async def rejected(reads: Any, **how: Any) -> list[Any]:
            nonlocal rejections
            rejections -= 1
            results = await read(reads, **how)
            rejection = KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Redis is silent.")
            return [
                rejection if each.partition and rejections >= 0 else one
                for each, one in zip(reads, results, strict=True)
            ]

        monkeypatch.setattr(engine.log, "read", rejected)
        reader = Reader(OverRedis(engine, ADMIN_EXTENSIONS), topic, {0: 0, 1: 0})
        assert await reader.read_records() == await reader.read_records() == []
        [(partition, record)] = await reader.read_records()
        assert (partition, record.value) == (1, b"v")
        rejections = 1_000
        began_s = time.monotonic()
        with pytest.raises(KafkaError, match="Redis is silent"):
            while True:
                await reader.read_records()
        assert 1 < time.monotonic() - began_s < 5


@pytest.mark.usefixtures("numbers")
def test_data_does_not_control_a_terminal_and_reaches_a_pipe_unchanged(tmp_path: Path) -> None:
    value = "\x1b]0;title\x07 a\x9bb\x7f \tcafé 👩‍🚀 ok\rfake".encode() + b" \x9b2J \xe9"
    file = tmp_path / "line"
    file.write_bytes(b"k\x1b[8m=" + value)
    command("produce", "named", "--key-separator", "=", "-H", "h\x1bn=\x1bv", "--file", str(file))
    words = [*REDBROKER, "consume", "named"]
    assert subprocess.run([*words, "-k"], capture_output=True, check=True).stdout == b"k\x1b[8m\t" + value + b"\n"
    text = on_terminal([*words, "-f", "\x1b[1m%k\x1b[0m %h %s\\n"])
    assert text.startswith(b"\x1b[1mk\\x1b[8m\x1b[0m h\\x1bn=\\x1bv \\x1b]0;title\\x07 a\\x9bb\\x7f ")
    assert " \tcafé 👩‍🚀 ok\\x0dfake".encode() + b" \\x9b2J \xe9" in text
    file.write_text("\x9b\x7f")
    command("produce", "text", "--file", str(file))
    printed = on_terminal([*words[:-1], "text", "--format", "json"])
    assert (orjson.loads(printed)["value"], b"\\u009b\\u007f" in printed) == ("\x9b\x7f", True)


def on_terminal(words: list[str]) -> bytes:
    """The output of a command on a terminal of its own."""
    ours, terminal = os.openpty()
    try:
        subprocess.run(words, stdout=terminal, stdin=subprocess.DEVNULL, check=True, timeout=30)
        return os.read(ours, 10_000).replace(b"\r\n", b"\n")
    finally:
        os.close(ours)
        os.close(terminal)


async def test_records_that_a_slow_bucket_has_lost_are_an_error_at_the_kafka_port(
    valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While the worker asks the bucket again, its responses have no error, and no records."""

    async def lost(*_: object) -> None:
        await asyncio.sleep(0.2)
        raise MissingObject(ErrorCode.KAFKA_STORAGE_ERROR, "The bucket does not have the object.")

    async with tiered_engine(valkey.url, tmp_path) as engine:
        await copied_topic(engine, 10)
    monkeypatch.setattr(Bucket, "get", lost)
    settings = Settings(storage_url=valkey.url, tier_url=f"file://{tmp_path}", host="127.0.0.1", port=0, http_port=None)
    async with open_engine(settings) as engine, serving(engine, settings) as worker:
        words = "consume", "t", "--bootstrap-server", f"127.0.0.1:{worker.port}"
        result = await asyncio.to_thread(own_process, *words, storage_timeout_ms="1500")
    assert result.code == 1
    assert "t:0: the worker cannot read offset 0 from the bucket or from Redis" in result.err
