"""Which records a trace asks for."""

import json
import random
import struct
from typing import Any
from uuid import UUID

import pytest

from redbroker.admin.trace.batches import iter_candidates, select_candidates
from redbroker.admin.trace.key_partitions import list_key_partitions
from redbroker.admin.trace.query import Matcher, Query
from redbroker.base.errors import UsageError
from redbroker.client.serializers import make_serializer
from redbroker.engine.log.log import StoredBatch
from redbroker.wire.records import Record, build_batch
from tests.support.repetitions import seeds

ID = "3f2b8c1e-1042-4d6a-9c3b-7e5f0a1d2c4b"
TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
SCHEMA_ID = b"\x00\x00\x00\x00\x07"


def locate(text: str, key: bytes | None = None, value: bytes | None = None, **headers: bytes) -> str | None:
    """Return where a search finds a text in a record, with the filters that come before the exact check."""
    header_list = [(name.replace("_", "-") if name[0] != "_" else name, data) for name, data in headers.items()]
    stored = StoredBatch(build_batch([Record(0, 1_000, key, value, header_list)]), 0, 1, 1)
    matcher = Matcher(Query(text, in_values=True))
    for batch in select_candidates([stored], matcher.needles):
        for record in iter_candidates(batch, matcher, bytes_max=1 << 20):
            return matcher.locate(record)
    return None


@pytest.mark.parametrize("key", ["order-7", "Zoë (a+)+$", 1042, -5, UUID(ID)])
def test_a_key_of_the_sdk_is_found(key: Any) -> None:
    assert locate(str(key), make_serializer(type(key)).encode(key)) == "key"


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ('Zoë "7"', make_serializer(Any).encode('Zoë "7"')),
        ("Zoë", json.dumps("Zoë").encode()),
        ("\udcff", b"\xff"),
        ("1042", struct.pack(">i", 1042)),
        ("1042", struct.pack(">q", 1042)),
        ("-5000000000", struct.pack(">q", -5_000_000_000)),
        (ID, UUID(ID).bytes),
        ("order-7", SCHEMA_ID + b"\x0eorder-7"),  # Avro
        ("1042", SCHEMA_ID + b"\xa4\x10"),  # Avro
        ("order-7", SCHEMA_ID + b'"order-7"'),  # JSON Schema
        ("order-7", SCHEMA_ID + b"\x00\x0a\x07order-7"),  # Protobuf
        ("x" * 200, SCHEMA_ID + b"\x00\x0a\xc8\x01" + b"x" * 200),  # Protobuf
    ],
)
def test_a_key_of_another_serializer_is_found(text: str, key: bytes) -> None:
    assert locate(text, key) == "key"


def test_a_key_with_its_schema_id_in_a_header_is_found() -> None:
    assert locate("order-7", b"\x0eorder-7", __key_schema_id=SCHEMA_ID) == "key"
    assert locate("order-7", b"\x0eorder-7") is None


@pytest.mark.parametrize("key", [b"10420", b"order-1042", b"1042 ", b"", SCHEMA_ID + b"\x0a10420"])
def test_a_key_must_be_equal(key: bytes) -> None:
    assert locate("1042", key) is None


def test_a_header_has_the_value_as_a_word_or_as_its_trace_id() -> None:
    assert locate("1042", baggage=b"user=7,order=1042") == "header baggage"
    assert locate("1042", order=struct.pack(">q", 1042)) == "header order"
    assert locate(TRACE_ID, traceparent=f"00-{TRACE_ID}-00f067aa0ba902b7-01".encode()) == "header traceparent"
    assert locate("01", traceparent=f"00-{TRACE_ID}-00f067aa0ba902b7-01".encode()) is None
    assert locate("1042", request_id=ID.encode()) is None
    assert locate("3", redbroker_attempt=b"3") is None


def test_a_value_has_it_as_a_word_or_as_a_string_of_a_schema() -> None:
    assert locate("1042", value=b'{"cents":10420,"order":1042}') == "value"
    assert locate("1042", value=b'{"cents":10420,"total":21042}') is None
    assert locate("Zoë", value=json.dumps({"name": "Zoë"}).encode()) == "value"
    assert locate("a.c", value=b"abc a.cd") is None
    assert locate(ID, value=SCHEMA_ID + b"H" + ID.encode() + b"B") == "value"  # H is its length in Avro


def test_only_the_headers_with_bookkeeping_are_left_out() -> None:
    assert locate("7", rb_request_id=b"7") == "header rb-request-id"
    assert locate("7", __correlation=b"7") == "header __correlation"
    for name in ("rb-now", "rb-resent-from", "rb-corrected-from", "__dlq.errors.offset", "__connect.errors.offset"):
        assert locate("7", **{name: b"7"}) is None


def test_a_trace_id_is_found_in_other_headers_of_a_trace_context() -> None:
    assert locate(TRACE_ID, Traceparent=f"00-{TRACE_ID}-00f067aa0ba902b7-01".encode()) == "header Traceparent"
    assert locate(TRACE_ID, b3=f"{TRACE_ID}-00f067aa0ba902b7-1".encode()) == "header b3"
    assert locate("1", b3=f"{TRACE_ID}-00f067aa0ba902b7-1".encode()) is None


def write_json_string(text: str, draw: random.Random) -> bytes:
    """Write a string as any JSON library might: each character but the plainest ones has one of its spellings."""
    spelled = ""
    for character in text:
        digits = character.encode("utf-16-be").hex(" ", 2).split()
        spellings = [json.dumps(character, ensure_ascii=False)[1:-1].replace("/", draw.choice(["/", r"\/"]))]
        if not (character.isascii() and character.isalnum()):
            spellings += ["".join(rf"\u{case(unit)}" for unit in digits) for case in (str.lower, str.upper)]
        spelled += draw.choice(spellings)
    assert json.loads(f'"{spelled}"') == text
    return f'"{spelled}"'.encode()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(quick=3, total=100))
def test_a_word_is_found_however_json_spells_it(seed: int) -> None:
    draw = random.Random(seed)
    separators = ["", " ", "\n", "\t", "“", "\u00a0", "<", "/", '"', "😀"]
    letters = ["x", "ü", "東", "9"]
    for _ in range(200):
        word = "".join(draw.choices(["Q", "ord", "ß", "京", "/", "&", "+", "🎁", "\\"], k=draw.randint(1, 4)))
        assert locate(word, key=write_json_string(word, draw)) == "key"
        text = draw.choice(separators) + word + draw.choice(separators)
        assert locate(word, value=write_json_string(text, draw)) == "value", text
        assert locate(word, value=text.encode()) == "value", text
        assert locate("Q7", value=write_json_string(draw.choice(letters) + "Q7", draw)) is None
        assert locate("Q7", value=("Q7" + draw.choice(letters)).encode()) is None


@pytest.mark.parametrize("text", ["", "x" * 1_001, "\ud800"])
def test_a_value_that_no_record_can_have_is_refused(text: str) -> None:
    with pytest.raises(UsageError, match="fix:"):
        Query(text)


def test_the_partitions_of_a_key_are_those_of_three_partitioners() -> None:
    # The hashes of "foobar" from the tests of Kafka's murmur2, and the check values of CRC-32 and FNV-1a.
    hashes = [-790332482 & 0x7FFFFFFF, 0x9EF61F95, abs(0xBF9CF968 - (1 << 32))]
    assert list_key_partitions([b"foobar"], 1_000) == {number % 1_000 for number in hashes}


def test_the_times_of_a_job_are_not_mistaken_for_an_id() -> None:
    assert locate("60000", rb_expires=b"+60000", rb_sent=b"60000") is None
