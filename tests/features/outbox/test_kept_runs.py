"""Sent rows stay for an hour in which Redis was seen to be whole."""

import asyncio

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.log import Log
from redbroker.features.outbox import kept_runs
from tests.features.outbox.virtual_table import VirtualTable


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_only_the_time_counts_in_which_a_relay_sees_redis(
    table: VirtualTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(_: Log, queries: list[object], fail_fast: bool) -> list[KafkaError]:
        return [KafkaError(ErrorCode.REQUEST_TIMED_OUT)] * len(queries)

    monkeypatch.setattr(kept_runs, "KEEP_MS", 40_000)
    table.commit("ann:1")
    async with table.build_service(poll="2s").app:
        await asyncio.sleep(30)
    await asyncio.sleep(600)
    async with table.build_service(poll="2s").app:
        await asyncio.sleep(1)
        with monkeypatch.context() as patch:
            patch.setattr(Log, "epoch_end", fail)
            table.statements.clear()
            await asyncio.sleep(60)
        assert table.run("SELECT count(*) FROM redbroker_sent") == [(1,)]
        assert not [sql for sql in table.statements if "redbroker_sent" in sql]  # it is idle
        await asyncio.sleep(35)
        assert table.run("SELECT count(*) FROM redbroker_sent") == [(0,)]
