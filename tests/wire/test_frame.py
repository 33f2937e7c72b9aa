"""Request and response headers."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.wire.frame import RequestHeader, peek_request_header, read_request_header
from redbroker.wire.schema import MalformedMessage

FIXED = "0003 000c 00000007"


def hexed(text: str) -> bytes:
    return bytes.fromhex(text)


def test_a_request_header_has_api_version_correlation_id_and_client_id() -> None:
    buffer = hexed(FIXED + "0002 6869 ff")
    assert read_request_header(buffer, flexible=False) == (RequestHeader(3, 12, 7, "hi"), 12)
    assert peek_request_header(buffer) == (3, 12, 7)


@pytest.mark.parametrize("kind", [bytes, bytearray, memoryview])
def test_a_flexible_header_ends_with_tagged_fields(kind: type) -> None:
    buffer = kind(hexed(FIXED + "0002 6869 01 0001aa ff"))
    assert read_request_header(buffer, flexible=True) == (RequestHeader(3, 12, 7, "hi"), 16)


def test_the_client_id_can_be_null() -> None:
    assert read_request_header(hexed(FIXED + "ffff"), flexible=False) == (RequestHeader(3, 12, 7, None), 10)


@pytest.mark.parametrize(
    "data", ["", "0003", FIXED, FIXED + "00", FIXED + "0003 6869", FIXED + "fffe", FIXED + "0002 c328"]
)
@pytest.mark.parametrize("flexible", [False, True])
def test_a_malformed_header_is_rejected(data: str, flexible: bool) -> None:
    with pytest.raises(MalformedMessage):
        read_request_header(hexed(data), flexible)


def test_a_flexible_header_without_tagged_section_is_malformed() -> None:
    with pytest.raises(MalformedMessage):
        read_request_header(hexed(FIXED + "ffff"), flexible=True)


def test_peek_rejects_a_request_without_a_header() -> None:
    with pytest.raises(MalformedMessage):
        peek_request_header(b"1234567")


@given(st.binary(max_size=40), st.booleans())
def test_random_bytes_are_malformed_or_a_header(data: bytes, flexible: bool) -> None:
    with contextlib.suppress(MalformedMessage):
        _, pos = read_request_header(data, flexible)
        assert 10 <= pos <= len(data)
