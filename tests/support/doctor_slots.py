"""Fills the slots of a cluster, asks `redbroker doctor` about them, and pastes its commands into a shell."""

import asyncio
import itertools
import os
import subprocess
import time
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Any

import pytest

from redbroker.admin.doctor.findings import Finding, examine
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.clusters import Cluster, a_cluster
from tests.support.command import Result, own_process
from tests.support.servers import Server, redis_binary, valkey_binary, wait_until

BATCH_BYTES = 100_000
NOT_STORED_YET = (ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.NOT_ENOUGH_REPLICAS)
WITHOUT_RISKS = ("--appendonly", "yes", "--cluster-node-timeout", "20000", "--maxmemory", "64mb")

needs_redis = pytest.mark.needs("redis-server", "redis-cli")
on_both_servers = pytest.mark.parametrize("binary", [valkey_binary(), redis_binary()], ids=["Valkey", "Redis"])


def a_small_cluster(masters: int, *options: str, replicas: int = 0, **more: Any) -> AbstractContextManager[Cluster]:
    return a_cluster(masters, replicas, *WITHOUT_RISKS, *options, **more)


def slot_of(topic_name: str) -> int:
    return key_slot(f"{topic_name}:0".encode())


async def fill(engine: Engine, topic: Topic, batches: int, *, age_s: float = 0, partition: int = 0) -> None:
    """Append batches of one record, which cannot be compressed."""
    for _ in range(batches):
        record = Record(0, int((time.time() - age_s) * 1000), b"key", os.urandom(BATCH_BYTES), [])
        append = Append.of(topic, partition, build_batch([record]))
        for _attempt in range(100):
            [result] = await engine.log.append([append], acks=-1, timeout_ms=30_000)
            if not isinstance(result, KafkaError) or result.code not in NOT_STORED_YET:
                break
            await asyncio.sleep(0.1)
        assert not isinstance(result, KafkaError), result


async def create_on(engine: Engine, master: Server, batches: int) -> Topic:
    """Create and fill a topic whose only partition is on this master."""
    for name in (f"clicks{number}" for number in itertools.count()):
        if name not in engine.topics.all() and engine.storage.master_of(f"{name}:0".encode()).port == master.port:
            break
    topic = await engine.topics.create(name, 1)
    await fill(engine, topic, batches)
    return topic


async def assert_whole_and_writable(cluster: Cluster, engine: Engine, topic: Topic, batches: int) -> None:
    await fill(engine, topic, 1)
    keys = engine.log.partitions.get(topic, 0).keys
    master = cluster.master_of(slot_of(topic.name))
    assert master.command("XLEN", keys.log) == int(master.command("HGET", keys.state, "next")) == batches + 1


async def find(url: str, words: str) -> list[Finding]:
    """Return the findings whose sentence has these words."""
    _, findings = await examine(Settings(storage_url=url), EXTENSIONS, ADMIN_EXTENSIONS)
    return [finding for finding in findings if words in finding.sentence]


async def run_doctor(url: str) -> Result:
    return await asyncio.to_thread(own_process, "doctor", "--storage", url)


async def paste(commands: str, env: Mapping[str, str] = {}, *, succeeds: bool = True) -> None:
    done = await asyncio.to_thread(
        subprocess.run, ["sh", "-c", commands], env={**os.environ, **env}, capture_output=True, timeout=120
    )
    assert (done.returncode == 0) is succeeds, done


def add_empty_master(cluster: Cluster) -> Server:
    others = list(cluster.nodes)
    master = Server(*others[0].options, binary=others[0].binary).start()
    cluster.nodes.append(master)  # so that it is stopped with the others
    for node in others:
        master.command("CLUSTER", "MEET", "127.0.0.1", node.port)
    node_ids = cluster.by_id()

    def has_joined() -> bool:
        views = [node.command("CLUSTER", "NODES").decode() for node in cluster.nodes]
        is_known = all(node_id in view for node_id in node_ids for view in views)
        return is_known and b"cluster_state:ok" in master.command("CLUSTER", "INFO")

    wait_until(has_joined, what="the new master joins")
    return master
