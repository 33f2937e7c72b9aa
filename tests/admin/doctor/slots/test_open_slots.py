"""The commands that `redbroker doctor` prints end a move that has stopped, and lose nothing."""

from collections.abc import AsyncIterator
from typing import Any, NamedTuple

import pytest

from redbroker.admin import sizing
from redbroker.app.wiring.engine import open_engine
from redbroker.engine import Engine
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.permissions import format_acl_rules
from redbroker.engine.redis.resharding import stopped_moves
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from tests.support.clusters import Cluster
from tests.support.doctor_slots import (
    a_small_cluster,
    add_empty_master,
    assert_whole_and_writable,
    create_on,
    fill,
    find,
    needs_redis,
    on_both_servers,
    paste,
    run_doctor,
    slot_of,
)
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, needs_redis, on_both_servers]

BATCHES = 20
OPEN = " is open"


class Scene(NamedTuple):
    """A partition of 2 MB, whose slot is open."""

    cluster: Cluster
    engine: Engine
    topic: Topic
    keys: PartitionKeys
    slot: int
    source: Server
    target: Server

    def migrate(self, *keys: bytes) -> None:
        self.source.command("MIGRATE", "127.0.0.1", self.target.port, "", 0, 5_000, "KEYS", *keys)

    async def follow_doctor(self) -> None:
        [finding] = await find(self.cluster.url, OPEN)
        await paste(finding.fix)
        await self.assert_repaired()

    async def assert_repaired(self) -> None:
        for node in self.cluster.nodes:
            assert b"[" not in node.command("CLUSTER", "NODES")
            assert node.command("CONFIG", "GET", "cluster-node-timeout")[1] == b"20000"
        await assert_whole_and_writable(self.cluster, self.engine, self.topic, BATCHES)


@pytest.fixture(autouse=True)
def short_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stopped_moves, "WATCH_S", 0.01)


@pytest.fixture
async def scene(binary: str) -> AsyncIterator[Scene]:
    with a_small_cluster(2, binary=binary) as cluster:
        source, target = cluster.nodes
        async with open_engine(Settings(storage_url=cluster.url)) as engine:
            topic = await create_on(engine, source, BATCHES)
            slot = slot_of(topic.name)
            next(cluster.migrate_key_by_key(slot, target))
            yield Scene(cluster, engine, topic, engine.log.partitions.get(topic, 0).keys, slot, source, target)


async def test_a_move_that_has_moved_nothing_is_cancelled(scene: Scene) -> None:
    report = await run_doctor(scene.cluster.url)
    assert report.code == 3
    assert f"slot {scene.slot} is open" in report.out and f"{scene.topic.name}:0" in report.out
    await paste("\n".join(line.removeprefix("        fix:") for line in report.lines if "redis-cli -e" in line))
    await scene.assert_repaired()
    assert scene.cluster.master_of(scene.slot) is scene.source
    assert (await run_doctor(scene.cluster.url)).code == 0


async def test_it_is_not_cancelled_if_a_key_has_moved_since_the_report(scene: Scene) -> None:
    [finding] = await find(scene.cluster.url, OPEN)
    scene.migrate(scene.keys.state)
    await paste(finding.fix, succeeds=False)
    await scene.follow_doctor()


async def test_no_key_is_lost_at_a_target_that_has_forgotten_the_move(scene: Scene) -> None:
    scene.migrate(scene.keys.log)
    scene.target.command("CLUSTER", "SETSLOT", scene.slot, "STABLE")
    await scene.follow_doctor()


async def test_the_error_about_a_log_that_has_moved_leads_to_doctor(scene: Scene) -> None:
    scene.migrate(scene.keys.log)
    scene.source.command("CLUSTER", "SETSLOT", scene.slot, "STABLE")  # as after a failover
    with pytest.raises(AssertionError, match="first run `redbroker doctor`"):
        await fill(scene.engine, scene.topic, 1)
    await scene.follow_doctor()


async def test_a_second_log_at_the_source_does_not_replace_the_moved_one(scene: Scene) -> None:
    scene.migrate(*scene.source.command("CLUSTER", "GETKEYSINSLOT", scene.slot, 100))
    scene.source.command("CLUSTER", "SETSLOT", scene.slot, "STABLE")  # as after a failover
    await fill(scene.engine, scene.topic, 1)
    for _ in range(2):
        [finding] = await find(scene.cluster.url, OPEN)
        await paste(finding.fix, succeeds=False)
    assert scene.source.command("XLEN", scene.keys.log) == 1
    assert scene.target.commands(("ASKING",), ("XLEN", scene.keys.log))[-1] == BATCHES


async def test_a_slot_that_only_its_target_shows_changes_no_exit_code(scene: Scene) -> None:
    scene.source.command("CLUSTER", "SETSLOT", scene.slot, "STABLE")
    [finding] = await find(scene.cluster.url, OPEN)
    assert finding.is_tolerated
    await scene.follow_doctor()


async def test_a_log_that_is_too_large_follows_its_other_keys(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    scene.target.command("CONFIG", "SET", "proto-max-bulk-len", "1mb", "client-query-buffer-limit", "1mb")
    scene.migrate(scene.keys.state, scene.keys.epochs)
    scene.source.command("MIGRATE", "127.0.0.1", scene.target.port, scene.keys.times, 0, 5_000, "COPY")
    [finding] = await find(scene.cluster.url, OPEN)
    await paste(finding.fix, succeeds=False)  # the log stays where it is
    monkeypatch.setattr(sizing, "MOVABLE_BYTES_MAX", 1_000_000)
    await scene.follow_doctor()


@pytest.mark.parametrize("may_count_keys", [True, False], ids=["printed", "without counting keys"])
async def test_the_printed_permissions_are_enough_and_no_password_is_shown(scene: Scene, may_count_keys: bool) -> None:
    """Without the permission to count keys, doctor finishes the move instead of cancelling it."""
    rules = format_acl_rules("rb", worker=True).split()
    if not may_count_keys:
        rules.append("-cluster|countkeysinslot")
    for node in scene.cluster.nodes:
        node.command("ACL", "SETUSER", "app", ">secret", *rules)
        node.command("ACL", "SETUSER", "admin", "on", ">top secret", "~*", "+@all")
        node.command("CONFIG", "SET", "requirepass", "unknown")
        node.password = "unknown"
    [finding] = await find(f"redis://app:secret@{scene.source.address}", OPEN)
    assert "secret" not in str(finding)
    await paste(finding.fix, {"REDIS_USER": "admin", "REDISCLI_AUTH": "top secret"})
    for node in scene.cluster.nodes:
        node.command("CONFIG", "SET", "requirepass", "")
        node.password = ""
    await scene.assert_repaired()
    assert scene.cluster.master_of(scene.slot) is (scene.source if may_count_keys else scene.target)


async def test_a_move_that_makes_progress_is_no_risk(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    load = stopped_moves.load_cluster_view

    def move_a_key_and_load(storage: Any) -> Any:
        scene.migrate(scene.keys.log)
        return load(storage)

    monkeypatch.setattr(stopped_moves, "load_cluster_view", move_a_key_and_load)
    assert not await find(scene.cluster.url, OPEN)


async def test_the_metadata_are_half_way_to_a_master_without_slots(binary: str) -> None:
    with a_small_cluster(1, binary=binary) as cluster:
        async with open_engine(Settings(storage_url=cluster.url)) as engine:
            topic = await create_on(engine, cluster.nodes[0], 1)
        steps = cluster.migrate_key_by_key(key_slot(b"meta"), add_empty_master(cluster))
        assert [next(steps), next(steps)] == ["open", "moved"]
        [finding] = await find(cluster.url, OPEN)
        assert "the metadata" in finding.loses
        await paste(finding.fix)
        async with open_engine(Settings(storage_url=cluster.url)) as engine:
            await assert_whole_and_writable(cluster, engine, engine.topics.all()[topic.name], 1)
