"""Each advertised version is answered, and a client that sends an older one is named in a warning."""

import logging
import struct
import uuid

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import APIS, api_versions, fetch, produce
from redbroker.broker.server import Server
from redbroker.cli.wiring import load_apis
from tests.support.raw import connected, framed, serving_raw
from tests.support.requests import VALUES, error_codes, filled
from tests.support.worker import DirectWorker

load_apis()

ONLY_ADVERTISED = {(produce.API.key, version) for version in range(3)}
"""Kafka 4.4 advertises and rejects these, too. Without them, librdkafka would not compress (KAFKA-18659)."""


def make_frame(key: int, version: int, client_id: bytes) -> bytes:
    return struct.pack(">hhih", key, version, 1, len(client_id)) + client_id + bytes(20)


async def send_until_closed(server: Server, frame: bytes) -> None:
    async with connected(server) as client:
        client.send(framed(frame))
        assert await client.closed()


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.slow
async def test_every_advertised_version_is_answered(worker: DirectWorker) -> None:
    listed = await worker.send(api_versions.API, 3, client_software_name="redbroker", client_software_version="1")
    assert len(listed.api_keys) == len(APIS)
    for advertised in listed.api_keys:
        api = APIS[advertised.api_key]
        values = VALUES | {"topic": "invalid name", "group": f"unknown-{api.key}", "id": uuid.uuid4(), "api_keys": []}
        for version in range(advertised.min_version, advertised.max_version + 1):
            if (api.key, version) not in ONLY_ADVERTISED:
                response = await worker.send(api, version, **filled(api.request, version, values))
                assert response is not None, f"{api.name} v{version}"
                assert ErrorCode.UNKNOWN_SERVER_ERROR not in error_codes(response), f"{api.name} v{version}"


@pytest.mark.parametrize(("key", "version"), [(fetch.API.key, 3), *sorted(ONLY_ADVERTISED)])
async def test_an_old_client_is_named_once(key: int, version: int, caplog: pytest.LogCaptureFixture) -> None:
    async with serving_raw() as server:
        caplog.clear()
        for client_id in (b"Telegraf", b"Telegraf", b"another id"):
            await send_until_closed(server, make_frame(key, version, client_id))
        assert server.metrics.connections_closed == {"unsupported_version": 3}
    [warning] = list_warnings(caplog)
    for part in ("'Telegraf'", "127.0.0.1", f"{APIS[key].name} version {version}", "kafka_version", "Config.Version"):
        assert part in warning


async def test_the_client_id_stays_short_text(caplog: pytest.LogCaptureFixture) -> None:
    async with serving_raw() as server:
        caplog.clear()
        await send_until_closed(server, make_frame(fetch.API.key, 3, b"%s\n\x1b[2J" + b"x" * 30_000))
    [warning] = list_warnings(caplog)
    assert r"'%s\n\x1b[2Jxxx" in warning
    assert warning.isprintable()
    assert len(warning) < 600


async def test_scanners_and_newer_clients_cause_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    frames = [
        bytes(8),
        bytes(64),
        bytes(8) + b"\x7f\xff",
        make_frame(fetch.API.key, -1, b"scanner"),
        make_frame(fetch.API.key, 99, b"newer"),
        make_frame(9_999, 0, b"scanner"),
    ]
    async with serving_raw() as server:
        caplog.clear()
        for frame in frames:
            await send_until_closed(server, frame)
        async with connected(server) as client:
            client.send(framed(make_frame(api_versions.API.key, 99, b"newer")))
            await client.response()
    assert not list_warnings(caplog)
