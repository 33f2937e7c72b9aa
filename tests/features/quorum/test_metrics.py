"""Metrics of the voters and of the copies, while these fail."""

import asyncio

import pytest

from redbroker.features.quorum.redis import in_sync_copies
from tests.broker.metrics.test_exporter import Samples, fill, labels, scraped, workers
from tests.support.quorum import Quorum
from tests.support.waiting import until

pytestmark = pytest.mark.slow


KAFKA = ("replicamanager_underreplicatedpartitions", "replicamanager_underminisrpartitioncount")


async def test_metrics_and_logs_show_which_copy_and_which_voter_is_missing(
    quorum: Quorum, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level("INFO", "redbroker")
    async with workers(quorum.url, 1, metadata_refresh_ms=200) as served:
        await fill(served[0].engine, "orders", 4, 1, ago_s=0)
        found = await scraped(served)
        assert sum(found["redbroker_quorum_copy_in_sync"].values()) == 3
        assert sum(found["redbroker_quorum_voter_up"].values()) == 3
        assert max(found["redbroker_quorum_voter_heartbeat_seconds"].values()) < 3
        epoch = found["redbroker_quorum_epoch"][labels(shard=0)]
        assert found["redbroker_quorum_elections_total"][labels(shard=0)] == epoch - 1
        assert len(found["redbroker_redis_replica_lag_bytes"]) == 2
        assert found["kafka_controller_kafkacontroller_activecontrollercount"][labels()] == 1
        assert [found[f"kafka_server_{name}"][labels()] for name in KAFKA] == [0, 0]

        copy, *others = await asyncio.to_thread(quorum.replicas)
        copy.kill()
        leader = int(found["redbroker_quorum_leader"][labels()])
        quorum.voters[leader - 1].kill()

        async def settled() -> Samples:
            while True:
                found = await scraped(served)
                if found["redbroker_quorum_leader"][labels()] not in (-1, leader) and not in_sync(found, copy.address):
                    return found
                await asyncio.sleep(0.1)

        found = await asyncio.wait_for(settled(), 20)
        assert in_sync(found, others[0].address)
        assert found["redbroker_quorum_voter_up"][labels(voter=leader, address=quorum.voters[leader - 1].address)] == 0
        assert list(found["redbroker_redis_replicas_counted"].values()) == [1]
        assert [found[f"kafka_server_{name}"][labels()] for name in KAFKA] == [4, 0]

        await until(lambda: f"Voters: {copy.address} is no longer in sync" in caplog.text)

        monkeypatch.setattr(in_sync_copies, "STOPPED_S", 0.5)
        others[0].kill()  # acks=all stops: the master must not remain as the last copy
        found = await scraped(served)
        assert in_sync(found, others[0].address)
        assert [found[f"kafka_server_{name}"][labels()] for name in KAFKA] == [4, 4]
        await until(lambda: f"Writes with acks=all have stopped: they need {others[0].address}" in caplog.text)


def in_sync(found: Samples, copy: str) -> bool:
    return bool(found["redbroker_quorum_copy_in_sync"][labels(shard=0, copy=copy)])
