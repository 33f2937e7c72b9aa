"""A request sees the changes of earlier requests on its connection, even without waiting for the responses."""

import uuid
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.broker.api import (
    Api,
    create_partitions,
    create_topics,
    delete_records,
    delete_topics,
    describe_configs,
    incremental_alter_configs,
    list_offsets,
    metadata,
    offset_commit,
    offset_fetch,
    produce,
)
from redbroker.broker.server import Server
from redbroker.settings.config import Settings
from tests.support.kafka_port import serving
from tests.support.raw import connected, framed
from tests.support.worker import a_batch, only, request_frame, response_of

Asked = tuple[Api, int, dict[str, Any]]
TOPIC = 2  # resource type in DescribeConfigs
EARLIEST = -2
LATEST = -1


@pytest.fixture
async def server(valkey: Any) -> AsyncIterator[Server]:
    settings = Settings(storage_url=valkey.url, key_prefix=f"t{uuid.uuid4().hex[:12]}", num_partitions=1, port=0)
    async with open_engine(settings) as engine, serving(engine, settings) as server:
        await engine.topics.create("orders", 1)
        yield server


async def pipelined(server: Server, *requests: Asked) -> list[Any]:
    """The responses to requests that are sent in one write."""
    frames = [request_frame(api, version, at, **fields) for at, (api, version, fields) in enumerate(requests)]
    async with connected(server) as client:
        client.send(b"".join(map(framed, frames)))
        return [response_of(api, version, (await client.response())[1]) for api, version, _ in requests]


def part(api: Api, path: str, **values: Any) -> Any:
    return api.request.struct(path)(**values)


def sent(*values: bytes) -> Asked:
    data = part(produce.API, "topic_data.partition_data", index=0, records=a_batch(*values))
    topic = part(produce.API, "topic_data", name="orders", partition_data=[data])
    return produce.API, 9, {"acks": 1, "timeout_ms": 5_000, "topic_data": [topic]}


def offset_at(time: int) -> Asked:
    wanted = part(list_offsets.API, "topics.partitions", partition_index=0, timestamp=time)
    return list_offsets.API, 7, {"topics": [part(list_offsets.API, "topics", name="orders", partitions=[wanted])]}


def found(answer: Any) -> int:
    return int(only(answer, "topics", "partitions").offset)


async def test_records_are_produced_found_and_deleted(server: Server) -> None:
    cut = part(delete_records.API, "topics.partitions", partition_index=0, offset=2)
    topic = part(delete_records.API, "topics", name="orders", partitions=[cut])
    answers = await pipelined(
        server,
        sent(b"a", b"b"),
        sent(b"c"),
        offset_at(LATEST),
        (delete_records.API, 2, {"topics": [topic]}),
        offset_at(EARLIEST),
        sent(b"d"),
        offset_at(LATEST),
    )
    assert [found(answers[at]) for at in (2, 4, 6)] == [3, 2, 4]


async def test_a_request_sees_topics_and_configs_of_the_request_before(server: Server) -> None:
    def described(name: str) -> Asked:
        return metadata.API, 9, {"topics": [part(metadata.API, "topics", name=name)]}

    def count(answer: Any) -> int:
        return len(only(answer, "topics").partitions)

    new = part(create_topics.API, "topics", name="new", num_partitions=3, replication_factor=-1)
    more = part(create_partitions.API, "topics", name="new", count=5, assignments=None)
    config = part(incremental_alter_configs.API, "resources.configs", name="retention.ms", value="5000")
    altered = part(
        incremental_alter_configs.API, "resources", resource_type=TOPIC, resource_name="new", configs=[config]
    )
    asked = part(
        describe_configs.API,
        "resources",
        resource_type=TOPIC,
        resource_name="new",
        configuration_keys=["retention.ms"],
    )
    answers = await pipelined(
        server,
        (create_topics.API, 5, {"topics": [new], "timeout_ms": 5_000}),
        described("new"),
        (create_partitions.API, 2, {"topics": [more], "timeout_ms": 5_000}),
        described("new"),
        (incremental_alter_configs.API, 1, {"resources": [altered]}),
        (describe_configs.API, 4, {"resources": [asked]}),
        (delete_topics.API, 4, {"topic_names": ["new"], "timeout_ms": 5_000}),
        (metadata.API, 9, {"topics": None}),
    )
    assert (count(answers[1]), count(answers[3])) == (3, 5)
    assert only(answers[5], "results", "configs").value == "5000"
    assert [topic.name for topic in answers[7].topics] == ["orders"]


async def test_a_commit_is_found(server: Server) -> None:
    committed = part(offset_commit.API, "topics.partitions", partition_index=0, committed_offset=7)
    topic = part(offset_commit.API, "topics", name="orders", partitions=[committed])
    wanted = part(offset_fetch.API, "topics", name="orders", partition_indexes=[0])
    answers = await pipelined(
        server,
        (offset_commit.API, 8, {"group_id": "g", "group_instance_id": None, "topics": [topic]}),
        (offset_fetch.API, 7, {"group_id": "g", "topics": [wanted]}),
    )
    assert only(answers[1], "topics", "partitions").committed_offset == 7
