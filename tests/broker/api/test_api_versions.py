"""ApiVersions lists the implemented APIs, in a format that every client understands."""

import struct
import time
from typing import Any, cast

import pytest

from redbroker.broker.api import APIS, api_versions
from redbroker.broker.dispatch import read_request, respond
from redbroker.broker.session import Session
from redbroker.cli.wiring import load_apis
from redbroker.engine.keys import MetaKeys
from redbroker.settings.config import Settings
from redbroker.wire import schema
from tests.support.kafka_port import create_server
from tests.support.raw import RawEngine
from tests.support.servers import Server as Redis
from tests.support.worker import DirectWorker

load_apis()
API = api_versions.API


async def ask(version: int, body: bytes, node_id: int = 7) -> bytes:
    """Return the frame of the response without its size."""
    flexible = b"\0" if version >= 3 else b""
    frame = struct.pack(">hhih", 18, version, 41, 2) + b"me" + flexible + body
    engine = RawEngine()
    engine.workers.node_id = node_id
    server = create_server(cast("Any", engine), Settings())
    segments = await respond(read_request(frame, feature_apis={}), server.broker, Session("somewhere"))
    assert segments is not None
    data = b"".join(segments)
    assert struct.unpack_from(">ii", data) == (len(data) - 4, 41)
    return data[4:]


def decoded(frame: bytes, version: int) -> Any:
    """Return the decoded body. It begins after the correlation id, because the header is always v0 (KIP-511)."""
    response, end = schema.get_decoder(API.response, version, version >= 3)(frame, 4)
    assert end == len(frame)
    return response


def software(name: str, version: str) -> bytes:
    return b"".join(map(compact, (name, version))) + b"\0"


def compact(text: str | None) -> bytes:
    return b"\0" if text is None else bytes([len(text) + 1]) + text.encode()


def destination(cluster_id: str | None, node_id: int) -> bytes:
    """Return the v5 body of a client that expects this cluster and node."""
    return software("a", "1")[:-1] + compact(cluster_id) + struct.pack(">i", node_id) + b"\0"


BODIES = [b""] * 3 + [software("a-client", "1.2.3")] * 2 + [destination(None, -1)]


@pytest.mark.parametrize(("version", "body"), enumerate(BODIES))
async def test_every_version_lists_all_registered_apis(version: int, body: bytes) -> None:
    response = decoded(await ask(version, body), version)
    assert response.error_code == 0
    listed = {key.api_key: (key.min_version, key.max_version) for key in response.api_keys}
    assert listed == {key: api.advertised for key, api in APIS.items() if key < api_versions.OWN_KEYS}
    assert [key.api_key for key in response.api_keys] == sorted(key for key in APIS if key < api_versions.OWN_KEYS)
    assert response.throttle_time_ms == 0


async def test_only_the_own_command_sees_the_own_apis() -> None:
    response = decoded(await ask(3, software("redbroker", "1")), 3)
    assert [key.api_key for key in response.api_keys] == sorted(APIS)


@pytest.mark.parametrize(("version", "lowest"), [(3, 1), (4, 0)])
async def test_features_have_ranges(version: int, lowest: int) -> None:
    response = decoded(await ask(version, software("a", "1")), version)
    assert [(f.name, f.min_version, f.max_version) for f in response.supported_features] == [
        ("group.version", lowest, 1),
        ("share.version", lowest, 2),
        ("streams.version", lowest, 1),
        ("transaction.version", lowest, 2),
        ("metadata.version", 7, 33),
    ]
    finalized, *_ = response.finalized_features
    assert (finalized.name, finalized.min_version_level, finalized.max_version_level) == ("group.version", 1, 1)
    assert response.finalized_features_epoch >= 0
    assert {68, 69} <= {key.api_key for key in response.api_keys}


@pytest.mark.parametrize("version", [6, 9, 32_767, -1])
async def test_an_unsupported_version_gets_all_supported_ones_in_v0_format(version: int) -> None:
    response = decoded(await ask(version, b"whatever a newer client may send"), 0)
    assert response.error_code == 35
    assert [key.api_key for key in response.api_keys] == sorted(key for key in APIS if key < api_versions.OWN_KEYS)


@pytest.mark.parametrize("name", ["", "-client", "client-", "a client", "client\n", "ünïcode", "a/b"])
@pytest.mark.parametrize("version", [3, 4])
async def test_an_invalid_software_name_or_version_is_rejected(name: str, version: int) -> None:
    if len(name) == len(name.encode()):
        assert decoded(await ask(version, software(name, "1.0")), version).error_code == 42
        assert decoded(await ask(version, software("client", name)), version).error_code == 42


@pytest.mark.parametrize("name", ["a", "apache-kafka-java", "librdkafka", "confluent.net", "A1"])
async def test_valid_software_names_are_accepted(name: str) -> None:
    assert decoded(await ask(3, software(name, "4.2.0")), 3).error_code == 0


@pytest.mark.parametrize(
    ("cluster_id", "node_id", "code"),
    [
        ("raw", 7, 0),
        ("raw", 8, 129),
        ("another", 7, 129),
        ("", 7, 129),
        ("raw", -5, 129),
        ("raw", -1, 42),
        (None, 7, 42),
    ],
)
async def test_a_client_that_expects_another_cluster_or_node_must_bootstrap_again(
    cluster_id: str | None, node_id: int, code: int
) -> None:
    response = decoded(await ask(5, destination(cluster_id, node_id)), 5)
    assert (response.error_code, bool(response.api_keys)) == (code, not code)


async def test_a_draining_worker_does_not_check_the_node_id() -> None:
    assert decoded(await ask(5, destination("raw", 7), node_id=-1), 5).error_code == 0


def test_produce_advertises_versions_that_clients_use_to_detect_features() -> None:
    assert APIS[0].advertised[0] == 0 < APIS[0].low


async def test_a_feature_waits_for_the_last_worker_of_an_older_version(worker: DirectWorker, valkey: Redis) -> None:
    """Clients use the response with the highest epoch, so it must grow."""

    async def finalized() -> tuple[dict[str, int], int]:
        response = await worker.send(API, 4, client_software_name="a", client_software_version="1")
        levels = {each.name: each.max_version_level for each in response.finalized_features}
        return levels, response.finalized_features_epoch

    keys = MetaKeys(worker.engine.settings.key_prefix)
    worker_entry = b'{"id": 9, "host": "old", "port": 1, "features": {"group.version": 1}}'
    valkey.command("HSET", keys.workers, 9, worker_entry)
    valkey.command("ZADD", keys.beats, int(time.time() * 1000) + 60_000, 9)
    valkey.command("HINCRBY", keys.versions, "workers", 1)
    await worker.engine.workers.refresh()
    assert await finalized() == ({"group.version": 1, "metadata.version": 33}, 1)
    valkey.command("HDEL", keys.workers, 9)
    valkey.command("HINCRBY", keys.versions, "workers", 1)
    await worker.engine.workers.refresh()
    levels = {"group.version": 1, "share.version": 2, "streams.version": 1, "transaction.version": 2}
    assert await finalized() == (levels | {"metadata.version": 33}, 6)
