"""One request and its response: errors, and the segments of a response."""

import logging
import struct
from collections.abc import Iterator
from typing import Any, cast

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import APIS
from redbroker.broker.dispatch import JOIN_BYTES, encode_response, join_small_segments, read_request, respond
from redbroker.broker.server import Server
from redbroker.broker.session import CloseConnection, Session
from redbroker.cli.wiring import load_apis
from redbroker.settings.config import Settings
from tests.support.kafka_port import create_server
from tests.support.raw import (
    BARE_KEY,
    BROKEN_KEY,
    ECHO_KEY,
    LARGE_KEY,
    SILENT_KEY,
    RawEngine,
    Stage,
    request,
    staged_apis,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def server(stage: Stage) -> Iterator[Server]:
    """A server without sockets, with the APIs that tests control."""
    load_apis()
    with staged_apis(stage):
        yield create_server(cast("Any", RawEngine()), Settings())


async def ask(server: Server, frame: bytes) -> bytes | None:
    segments = await respond(read_request(frame[4:], feature_apis={}), server.broker, Session("somewhere"))
    return None if segments is None else b"".join(segments)


async def test_a_response_contains_its_size_and_correlation_id(server: Server) -> None:
    assert await ask(server, request(ECHO_KEY, 5, correlation_id=77)) == struct.pack(">iiq", 12, 77, 5)


async def test_a_request_may_have_no_response(server: Server) -> None:
    assert await ask(server, request(SILENT_KEY, 5)) is None


async def test_a_kafka_error_returns_the_error_response_of_the_api_and_is_logged_once(
    server: Server, stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise, a client could fill the log with failed requests."""
    stage.raises = KafkaError(ErrorCode.POLICY_VIOLATION, "Not here.")
    with caplog.at_level(logging.INFO, "redbroker"):
        for number in range(5, 55):
            assert await ask(server, request(BROKEN_KEY, number)) == struct.pack(">iiq", 12, number, 44)
    [line] = caplog.messages
    assert "Broken v0" in line
    assert "correlation_id=5" in line
    assert "client_id='test'" in line
    assert "Not here." in line


async def test_another_exception_is_an_unknown_server_error_and_is_logged_once(
    server: Server, stage: Stage, caplog: pytest.LogCaptureFixture
) -> None:
    stage.raises = ZeroDivisionError("oops")
    assert await ask(server, request(BROKEN_KEY, 5)) == struct.pack(">iiq", 12, 5, -1)
    [record] = caplog.records
    assert "oops" in record.getMessage()
    assert "correlation_id=5" in record.getMessage()
    assert record.exc_info


async def test_a_response_that_cannot_be_encoded_is_an_unknown_server_error(
    server: Server, stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def nonsense(request: Any, ctx: Any) -> Any:
        return APIS[BROKEN_KEY].Response(number="no number")

    monkeypatch.setattr(APIS[BROKEN_KEY], "handler", nonsense)
    assert await ask(server, request(BROKEN_KEY, 5)) == struct.pack(">iiq", 12, 5, -1)


async def test_an_error_without_response_closes_the_connection(server: Server) -> None:
    with pytest.raises(CloseConnection, match="Bare has no response for POLICY_VIOLATION"):
        await ask(server, request(BARE_KEY, 5))


@pytest.mark.parametrize("cut", range(12))
async def test_a_truncated_request_is_malformed(server: Server, cut: int) -> None:
    frame = request(ECHO_KEY, 5)[4:]
    with pytest.raises(CloseConnection, match="malformed"):
        read_request(frame[: len(frame) - 1 - cut], feature_apis={})


async def test_the_message_contains_the_unknown_api_or_version(server: Server) -> None:
    with pytest.raises(CloseConnection, match="API key 4711"):
        read_request(request(4711, 5)[4:], feature_apis={})
    with pytest.raises(CloseConnection, match="Echo version 3 is not supported"):
        read_request(request(ECHO_KEY, 5, version=3)[4:], feature_apis={})


async def test_requests_are_counted_by_api_and_error(server: Server, stage: Stage) -> None:
    await ask(server, request(ECHO_KEY, 1))
    await ask(server, request(ECHO_KEY, 2))
    await ask(server, request(BROKEN_KEY, 3))
    counts = server.metrics.requests
    assert counts["Echo"].by_error == {0: 2}
    assert counts["Broken"].by_error == {44: 1}
    assert sum(counts["Echo"].buckets) == 2


async def test_a_large_field_is_not_copied(server: Server) -> None:
    data = bytes(JOIN_BYTES)
    segments = encode_response(
        read_request(request(LARGE_KEY, 5)[4:], feature_apis={}), APIS[LARGE_KEY].Response(data=data)
    )
    assert segments is not None
    assert any(segment is data for segment in segments)
    assert b"".join(segments)[:4] == struct.pack(">i", len(b"".join(segments)) - 4)


def test_small_segments_are_joined() -> None:
    large = bytes(JOIN_BYTES)
    assert join_small_segments([b"a", b"b", large, large, b"c"]) == [b"ab", large, large, b"c"]
    assert join_small_segments([large]) == [large]
