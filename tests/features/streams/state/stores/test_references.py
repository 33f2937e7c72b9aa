"""Which rows refer to each foreign key."""

from typing import Any

import pytest

from redbroker.features.streams.state.stores.references import References
from tests.support.engines import engine_on
from tests.support.servers import Server


@pytest.mark.virtual_time
async def test_a_failed_batch_leaves_the_references_of_earlier_batches(valkey: Server) -> None:
    async with engine_on(valkey) as engine:
        reads: Any = engine.storage
        references = References(reads, lambda foreign_key: b"rb:{references}:" + foreign_key)
        references.put(b"ann", b"changed", 1)
        references.put(b"ann", b"removed", 2)
        references.accept()

        references.put(b"ann", b"changed", 3)
        references.put(b"ann", b"changed", 4)
        references.put(b"ann", b"removed", None)
        references.put(b"ann", b"new", 5)
        references.put(b"bob", b"new", 6)
        references.roll_back()

        assert await references.read(b"ann", after=(-1, b""), max_count=10) == [(1, b"changed"), (2, b"removed")]
        assert await references.read(b"bob", after=(-1, b""), max_count=10) == []
