"""Snapshots of topics, configs and offsets in the bucket."""

import gzip
from pathlib import Path
from typing import Any

import orjson
import pytest

from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.features.tier import snapshots as snapshots_module
from redbroker.features.tier.owner import Owner
from redbroker.features.tier.snapshots import DAY_MS, HOUR_MS, Snapshot, Snapshots, select_superfluous
from redbroker.features.tier.tier import WorkerTier
from tests.support.tiered import TIERED, put, snapshots

pytestmark = pytest.mark.slow


NOW_MS = 1_800_000_000_000


async def newest(written: Snapshots) -> Snapshot:
    time_ms, nbytes = next(iter((await written.find()).items()))
    return await written.read(time_ms, nbytes)


async def test_a_snapshot_has_all_but_secrets(engine: Engine) -> None:
    topic = await engine.topics.create("t", 2, TIERED)
    await put(engine, topic, 5)
    await engine.topics.configs.change_broker({"message.max.bytes": "5000"})
    await engine.topics.configs.change_group("g", {"consumer.session.timeout.ms": "50000"})
    await engine.security.change(users={"SCRAM-SHA-256:ann": "hash"}, acls={"acl": ""}, quotas={"quota": "1"})
    gone = await engine.topics.create("gone")
    await engine.topics.delete("gone")
    for group in ("g", "ü:}"):
        await engine.offsets.commit(group, [Commit("t", 1, 7, metadata="\u2028")])
    written = snapshots(engine)
    assert await written.write(NOW_MS)
    found = await newest(written)
    assert (found.cluster_id, found.time_ms) == (engine.cluster_id, NOW_MS)
    assert orjson.loads(found.topics["t"])["id"] == topic.id.hex
    assert [each[:2] for each in found.logs[topic.id.hex]] == [(0, 10), (0, 0)]
    assert 2_000 < found.logs[topic.id.hex][0].batch_bytes == found.logs[topic.id.hex][0].batch_bytes_max < 2_200
    assert list(found.waste) == [f"{gone.hex.decode()} gone"]
    assert found.hashes == {
        "configs": {"message.max.bytes": "5000"},
        "group_configs": {"consumer.session.timeout.ms:g": "50000"},
        "acls": {"acl": ""},
        "quotas": {"quota": "1"},
    }
    assert {name: orjson.loads(each["t:1"])[:3] for name, each in found.groups.items()} == {
        "g": [7, -1, "\u2028"],
        "ü:}": [7, -1, "\u2028"],
    }


async def test_only_a_change_writes_a_snapshot_also_after_a_clock_was_ahead(engine: Engine) -> None:
    written = snapshots(engine)
    assert await written.write(NOW_MS)
    assert not await written.write(NOW_MS + 60_000)
    await engine.topics.create("t")
    assert await written.write(NOW_MS - HOUR_MS)
    assert list(await written.find()) == [NOW_MS + 1, NOW_MS]
    assert list((await newest(written)).topics) == ["t"]


async def test_a_redis_that_was_emptied_writes_no_snapshot(engine: Engine, valkey: Any) -> None:
    owner = engine.part(WorkerTier).owner
    assert isinstance(owner, Owner)
    await engine.topics.create("t")
    written = snapshots(engine)
    assert await written.write(NOW_MS)
    await owner.claim()
    valkey.flush()
    assert owner.owned
    assert not await written.write(NOW_MS + 60_000)
    assert list((await newest(written)).topics) == ["t"]


def test_later_versions_may_add_lines_and_a_newer_format_is_rejected() -> None:
    head = {"format": 1, "cluster_id": "c", "time_ms": 5}
    lines = [orjson.dumps(each) for each in (head, {"news": 1}, {"group": "g", "offsets": {}})]
    found = Snapshot.read(gzip.compress(b"\n".join(lines)))
    assert found.groups == {"g": {}}
    with pytest.raises(ValueError, match=r"needs RedBroker 9\.8 or later"):
        Snapshot.read(gzip.compress(orjson.dumps(head) + b'\n{"needs": "99 9.8"}'))
    with pytest.raises(ValueError, match="format 2"):
        Snapshot.read(gzip.compress(orjson.dumps(head | {"format": 2})))
    for damaged in (b"", b"text", gzip.compress(b"\n".join(lines))[:-12], gzip.compress(b"[]")):
        with pytest.raises(ValueError, match="damaged"):
            Snapshot.read(damaged)


def test_old_snapshots_are_thinned_out_and_the_newest_stays() -> None:
    kept: list[int] = []
    for minute in range(9 * 24 * 60):
        kept.append(NOW_MS + 60_000 * minute)
        old = set(select_superfluous(kept))
        kept = [each for each in kept if each not in old]
    ages = [kept[-1] - each for each in kept]
    assert 85 <= len(kept) <= 95
    assert ages[0] > 6 * DAY_MS
    assert sum(age < HOUR_MS for age in ages) == 60
    assert list(select_superfluous([5])) == []


async def test_a_damaged_snapshot_is_an_error_with_its_path(engine: Engine, tmp_path: Path) -> None:
    written = snapshots(engine)
    await written.write(NOW_MS)
    (tmp_path / "bucket" / engine.cluster_id / "meta" / str(NOW_MS)).write_bytes(b"x" * 100)
    with pytest.raises(KafkaError, match=f"{NOW_MS} cannot be used"):
        await newest(written)


async def test_a_snapshot_of_many_chunks_has_each_line_once(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "abc":
        await engine.topics.create(name)
    written = snapshots(engine)
    whole, digest = await written._collect(NOW_MS)
    monkeypatch.setattr(snapshots_module, "CHUNK_BYTES", 1)
    chunked, chunked_digest = await written._collect(NOW_MS)
    assert gzip.decompress(chunked) == gzip.decompress(whole)
    assert chunked_digest == digest
