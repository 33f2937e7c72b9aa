"""Outputs are compressed as the records of a producer are."""

from __future__ import annotations

import pytest

from redbroker import RedBroker
from redbroker.engine.log.log import Read
from redbroker.errors import KafkaError
from redbroker.wire.compression import CODECS
from redbroker.wire.records import iter_records, read_header


@pytest.mark.parametrize(("setting", "codec"), [("producer", "gzip"), ("zstd", "zstd"), ("uncompressed", "none")])
async def test_the_topic_decides_about_compression(setting: str, codec: str) -> None:
    app, value = RedBroker(application_id="copy"), "a value that shrinks " * 100
    app.topic("out", key=str, value=str, partitions=1, configs={"compression.type": setting})
    app.stream("in", value=str).to("out")
    async with app.test() as t:
        await t.send("in", value, key="k")
        engine = app.connection.engine
        topic = engine.topics.all()["out"]
        [read] = await engine.log.read([Read(topic, 0, 0, 1 << 20)], max_bytes=1 << 20)
    assert not isinstance(read, KafkaError)
    [stored] = read.batches
    assert read_header(stored.batch).codec == CODECS[codec]
    assert [record.value for record in iter_records(stored.batch)] == [value.encode()]
