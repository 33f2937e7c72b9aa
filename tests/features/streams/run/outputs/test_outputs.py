"""Outputs are compressed as the records of a producer are."""

import pytest

from redbroker import RedBroker
from redbroker.wire.compression import CODECS
from redbroker.wire.records import iter_records, read_header
from tests.support.engines import read_partition

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("setting", "codec"), [("producer", "gzip"), ("zstd", "zstd"), ("uncompressed", "none")])
async def test_the_topic_decides_about_compression(setting: str, codec: str) -> None:
    app = RedBroker(application_id="copy")
    value = "a value that shrinks " * 100
    app.topic("out", key=str, value=str, partitions=1, configs={"compression.type": setting})
    app.stream("in", value=str).to("out")
    async with app.test() as t:
        await t.send("in", value, key="k")
        [stored] = (await read_partition(t.engine, t.engine.topics.all()["out"])).batches
    assert read_header(stored.batch).codec == CODECS[codec]
    assert [record.value for record in iter_records(stored.batch)] == [value.encode()]
