"""Text files as editors save them. Those of 100 kB are read or rejected at once, whatever they repeat."""

import contextlib
import json
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from redbroker.admin.config_files import read_file
from redbroker.admin.names import check_unquoted, parse_user_name
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.text_files import clean_env_value, decode_text, extract_password, strip_quotes
from redbroker.broker.http.login_files import WatchedFile, parse_password_hashes, parse_token_digests
from redbroker.cli.config import _load_config_file
from redbroker.cli.mirror import _read_kafka_options
from redbroker.cli.shared import parse_pairs
from redbroker.client.remote.target import read_password
from redbroker.engine.redis.target import parse_target
from redbroker.features.schemas.protobuf_files import BLOCKS
from redbroker.features.schemas.registry import LOGIN
from redbroker.features.schemas.schema import load_json_text
from redbroker.settings.config import Settings, SettingsError

pytestmark = pytest.mark.slow


OTHER_ENCODINGS = ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_byte_order_mark_is_no_part_of_the_text(encoding: str) -> None:
    assert decode_text("Zürich\r\n".encode(encoding)) == "Zürich\r\n"


@pytest.mark.parametrize(
    "content", [*("canary-ü".encode(name) for name in OTHER_ENCODINGS), "canary".encode("utf-16-le")]
)
def test_each_reader_names_another_encoding_and_shows_no_content(
    content: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "file"
    file.write_bytes(content)
    redis = parse_target(Settings(storage_url="redis://127.0.0.1", storage_password_file=file))
    monkeypatch.setenv("REDBROKER_CONFIG", str(file))
    readers: list[Callable[[], object]] = [
        Settings.load,
        redis.access.read_password,
        lambda: read_file(file),
        lambda: read_password(file),
        lambda: _read_kafka_options(file),
        lambda: load_json_text(file, "Avro"),
        lambda: WatchedFile(file, "http_tokens_file", parse_token_digests),
        lambda: WatchedFile(file, "http_users_file", parse_password_hashes),
    ]
    for read in readers:
        with pytest.raises(Exception, match="is not UTF-8; fix: save it as UTF-8") as raised:
            read()
        assert "canary" not in str(raised.value).replace(str(file), "")


@pytest.mark.parametrize("end", [b"", b"\n", b"\r\n", b"\n\n", b"\r\n   \r\n"])
def test_a_password_ends_with_its_line(end: bytes) -> None:
    assert extract_password(b" p q " + end) == " p q "


@pytest.mark.parametrize("name", ["ann ", "ann\n", "'ann'", "“ann”", "ann\u00a0", '"ann "'])
def test_a_new_name_has_no_quotes_or_spaces_around_it(name: str) -> None:
    with pytest.raises(UsageError, match=r"fix: ann$"):
        check_unquoted(name, "user create")


def test_names_and_values_as_people_write_them(monkeypatch: pytest.MonkeyPatch) -> None:
    assert parse_pairs(["retention.ms = 7d", "a=b = c", "b= c"], "--set") == {
        "retention.ms": "7d",
        "a": "b = c",
        "b": " c",
    }
    assert [parse_user_name(each) for each in ("ann", "User:ann", "user:ann")] == ["ann"] * 3
    assert [strip_quotes(each) for each in ("“a”", "‘a’", '"a"', "“a", '"', "")] == ["a", "a", "a", "“a", '"', ""]
    monkeypatch.setenv("REDBROKER_STORAGE_URL", "“Redis://Host:1/Name”")
    monkeypatch.setenv("REDBROKER_SUPER_USERS", "user:ann; User: bob")
    settings = Settings()
    assert (settings.storage_url, settings.super_users) == ("redis://Host:1/Name", ("User:ann", "User:bob"))


def test_quotes_around_a_value_do_not_belong_to_it() -> None:
    assert [strip_quotes(each) for each in ("'a'", '"a b"', '""')] == ["a", "a b", ""]
    assert [strip_quotes(each) for each in ("'a", '"', "a'b'")] == ["'a", '"', "a'b'"]


SIZE = 100_000
VALUES = [
    first + each * (SIZE // len(each)) + "@x"[len(each) % 2 :]
    for first, each in [
        ("a", " "),
        ("a", "\n"),
        ("a", " # "),
        ("a", " #  "),
        ("1.", "0"),
        ("[", "["),
        ("[", "-"),
        ("[", "1" + " " * 20 + "+"),
        ("http", "://"),
        ("a", ", "),
        ("", "/* "),
        ("", '\\"'),
        ("", "a."),
    ]
]
FILES = {
    "spaces": "num.partitions=3\nx.y=a" + " " * SIZE + "b",
    "dots": "a" + ".a" * (SIZE // 5) + "=1",
    "dots with quotes": "a" + ' . \'a\'."\\""' * (SIZE // 11) + "=1",
    "dots in a section": "[a" + ".a" * (SIZE // 20) + "]\n" + "".join(f"k{n}=1\n" for n in range(SIZE // 20)),
    "brackets": "super_users=" + "[" * (SIZE // 2) + "]" * (SIZE // 2),
    "braces": "a=" + "{a=" * (SIZE // 3),
    "digits": "num_partitions=" + "1" * SIZE,
    "continued lines": "a=" + "b\\\n" * (SIZE // 3),
}


def at_once(read: Callable[..., object], *given: object, refusal: tuple[type[Exception], ...] = (ValueError,)) -> None:
    """The time is that of the CPU, so a busy machine does not change it. By the square, it is many seconds."""
    began = time.thread_time()
    with contextlib.suppress(*refusal):
        read(*given)
    assert time.thread_time() - began < 2, (read, str(given)[:50])


@pytest.mark.parametrize("name", FILES)
def test_files_with_settings_and_configs(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (file := tmp_path / "file").write_text(FILES[name])
    at_once(read_file, file, refusal=(UsageError, KafkaError))
    monkeypatch.setenv("REDBROKER_CONFIG", str(file))
    at_once(Settings.load, refusal=(SettingsError,))


def test_many_names_and_long_sections(tmp_path: Path) -> None:
    (file := tmp_path / "file").write_text(json.dumps({"a" * SIZE: dict.fromkeys(map(str, range(1_000)))}))
    assert sum(map(len, read_file(file)[1])) < 10 * SIZE
    file.write_text("".join(f"x{n}=1\n" for n in range(SIZE // 9)))
    at_once(lambda: _load_config_file(file, Settings(), storage_is_given=False), refusal=(UsageError,))


@pytest.mark.parametrize("value", VALUES, ids=lambda value: repr(value[:7]))
def test_each_kind_of_setting_and_each_other_reader(value: str) -> None:
    kinds = {(each.type, each.split, each.finalize, each.pattern): each for each in Settings.model_fields.values()}
    for read in (*(each.parse for each in kinds.values()), clean_env_value, LOGIN.search, BLOCKS.findall):
        at_once(read, value)
    for read in (extract_password, parse_password_hashes, parse_token_digests):
        at_once(read, value.encode())
    at_once(load_json_text, value, "Avro")
