"""`redbroker doctor` finds what is wrong with the bucket of tiered topics."""

import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import orjson
import pytest

from redbroker.admin.doctor.findings import examine
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import EXTENSIONS, open_engine
from redbroker.engine import Engine
from redbroker.engine.keys import MetaKeys
from redbroker.features.tier.admin.findings import check_tier
from redbroker.features.tier.failures import share_failures
from redbroker.features.tier.tier import WorkerTier
from redbroker.settings.config import Settings
from tests.features.tier.test_recovery import again, filled
from tests.support.background import running
from tests.support.s3 import S3Server
from tests.support.servers import Server
from tests.support.tiered import LOCAL_NOTHING, TIERED, copied_topic, put, tiered_engine
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
async def engine(valkey: Any, tmp_path: Path) -> AsyncIterator[Engine]:
    async with tiered_engine(valkey.url, tmp_path) as engine:
        yield engine


async def sentences(engine: Engine) -> list[str]:
    _, found = await check_tier(engine)
    return [f"{each.level} {each.server}: {each.sentence}" for each in found]


async def test_a_cluster_without_a_bucket_has_no_findings(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        assert await check_tier(engine) == ("", [])


async def test_a_topic_that_saves_no_memory(engine: Engine, tmp_path: Path) -> None:
    await engine.topics.create("short", configs=LOCAL_NOTHING)
    assert await check_tier(engine) == (f"file://{tmp_path}", [])
    await engine.topics.create("long", configs=TIERED)
    assert await sentences(engine) == ["note topic long: Redis keeps all records that the bucket has"]


async def test_copies_that_are_late(engine: Engine) -> None:
    topic = await copied_topic(engine, 1)
    await put(engine, topic, 1)
    key = engine.log.partitions.get(topic, 0).keys.state
    await engine.storage.call(key, "HSET", key, "tiered_ms", int(time.time() * 1000) - 7_200_000)
    assert await sentences(engine) == ["risk topic t: 2.0 KiB of 1 partition should be in the bucket for 2 h 0 m"]


async def test_another_cluster_with_the_same_id_uses_the_bucket(engine: Engine) -> None:
    assert engine.part(WorkerTier).owner and engine.part(WorkerTier).bucket
    await engine.part(WorkerTier).owner.claim()
    assert (await check_tier(engine))[1] == []
    await engine.part(WorkerTier).bucket.put(f"owners/{engine.cluster_id}", b"1-another")
    _, [finding] = await check_tier(engine)
    assert (finding.level, finding.sentence.startswith("Another cluster with the id")) == ("risk", True)
    assert "redbroker tier recover" in finding.fix


async def test_errors_of_workers_until_they_are_old(engine: Engine) -> None:
    key = MetaKeys(engine.settings.key_prefix).tier
    for age_s, shown in ((10, ["risk node 7: s3://records refused a request"]), (3_600, [])):
        failure = [int((time.time() - age_s) * 1000), "read", "s3://records refused a request. fix: check the key"]
        await engine.storage.call(key, "HSET", key, "failure:7", orjson.dumps(failure))
        assert await sentences(engine) == shown


async def test_the_advice_to_recover_ends_with_the_recovery(engine: Engine, valkey: Server, tmp_path: Path) -> None:
    keys = MetaKeys(engine.settings.key_prefix)
    assert engine.part(WorkerTier).owner
    await filled(engine)
    valkey.flush()
    await engine.part(WorkerTier).owner.check()
    async with running(partial(share_failures, engine.storage, keys, engine.workers, engine.part(WorkerTier).stats)):
        await until(lambda: valkey.command("HEXISTS", keys.tier, f"failure:{engine.workers.node_id}"))
    assert b"redbroker tier recover" in b"".join(valkey.command("HVALS", keys.tier))
    await again(valkey.url, f"file://{tmp_path}")
    _, findings = await examine(engine.settings, EXTENSIONS, ADMIN_EXTENSIONS)
    assert [finding for finding in findings if "recover" in finding.fix] == []


async def test_a_claim_hides_earlier_errors_but_not_later_ones(engine: Engine) -> None:
    key = MetaKeys(engine.settings.key_prefix).tier
    assert engine.part(WorkerTier).owner
    await engine.part(WorkerTier).owner.claim()
    for later_s, shown in ((-10, []), (60, ["risk node 7: it is empty"])):
        failure = [int((time.time() + later_s) * 1000), "copy", "it is empty. fix: run `redbroker tier claim`"]
        await engine.storage.call(key, "HSET", key, "failure:7", orjson.dumps(failure))
        assert await sentences(engine) == shown


async def test_a_worker_without_the_bucket(engine: Engine, valkey: Server) -> None:
    await engine.topics.create("t", configs=LOCAL_NOTHING)
    async with open_engine(Settings(storage_url=valkey.url)) as other:
        await other.workers.register("127.0.0.1", 9999)
        assert await sentences(other) == ["risk worker 127.0.0.1:9999: it does not use the bucket"]


async def test_wrong_credentials_and_old_versions(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    with S3Server() as s3:  # of its own, because it cannot forget versions
        for name, value in s3.environment.items():
            monkeypatch.setenv(name, value)
        async with open_engine(Settings(storage_url=valkey.url, tier_url=s3.url)) as engine:
            assert await check_tier(engine) == (s3.url, [])
            monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
            _, [finding] = await check_tier(engine)
            assert (finding.level, finding.server) == ("risk", "bucket")
            assert "(SignatureDoesNotMatch)" in finding.sentence
            assert "AWS_SECRET_ACCESS_KEY" in finding.fix
            assert await check_tier(engine, uses_bucket=False) == (s3.url, [])
            monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", s3.environment["AWS_SECRET_ACCESS_KEY"])
            s3.keep_versions()
            assert await sentences(engine) == ["note bucket: it keeps old versions of objects"]
