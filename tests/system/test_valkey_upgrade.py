"""Installations with Valkey 8.1 get Valkey 9 on the same folders, and go back as docs/guides/upgrading.md says."""

import contextlib
import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import hiredis
import pytest
import yaml

from redbroker.engine.keys import GroupKeys
from redbroker.engine.slots import key_slot
from tests.support.clusters import Cluster
from tests.support.servers import Server, started, valkey_binary, wait_until
from tests.support.valkey_8 import install_valkey_8
from tests.system.faults.nemesis import Nemesis
from tests.system.faults.run import FEW, Plan, run
from tests.system.stored import streams_group
from tests.system.stored.cluster import a_worker
from tests.system.stored.fixture import a_folder, commands_of, finish, read, unpack
from tests.system.test_stored_data import RELEASES, differences

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.needs("redis-cli")]

ROOT = Path(__file__).parents[2]
SERVICE = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]["valkey-1"]
GUIDE = (ROOT / "docs/guides/upgrading.md").read_text()
ADVICE = GUIDE.partition("### Go back from Valkey 9 to Valkey 8")[2].partition("\n## ")[0]
DOCKER_STOP_S = 10
DEFAULT_SNAPSHOTS = ("--save", "3600 1 300 100 60 10000")  # `Server` turns them off


def read_compose_options() -> list[str]:
    """Return the options of a server in the Compose file, without its folder."""
    [command] = SERVICE["command"]
    options = command.partition("$$CONFIG")[2]
    return options.replace("$$(hostname)", "localhost").replace("--dir /data", "").split()


def run_init_service(cluster: Cluster) -> None:
    """Run the service `cluster-init`, and wait for the replicas."""
    variables = {"NODES": " ".join(node.address for node in cluster.nodes), "CLI": "redis-cli"}
    subprocess.run(["sh", ROOT / "deploy/cluster-init.sh"], env=os.environ | variables, check=True, timeout=150)
    wait_until(cluster.healthy, 60, "the replicas are in sync")


def replace_servers(nodes: list[Server], binary: str) -> None:
    """Stop servers as Docker does, and start another program on their folders."""
    for node in nodes:
        node.process.terminate()
    for node in nodes:
        with contextlib.suppress(subprocess.TimeoutExpired):
            node.process.wait(DOCKER_STOP_S)
        node.kill()
    for node in nodes:
        node.binary = binary
        node.start(wait=False)
    for node in nodes:
        node.wait_ready()


def wait_for_rewrite(node: Server) -> None:
    """Wait until INFO has the lines that the guide names."""
    lines = set(re.findall(r"`(aof_\w+:\w+)`", ADVICE))
    assert lines
    wait_until(lambda: lines <= set(node.command("INFO", "persistence").decode().split()), what="the rewrite ends")


def send_to_masters(cluster: Cluster, commands: list[Any]) -> None:
    """Send each command to the master of its key. Omit those without a key: SELECT, MULTI and EXEC."""
    masters: dict[int, Server] = {}
    batches: dict[Server, list[Any]] = {}
    for command in commands:
        if command[0].upper() in (b"SELECT", b"MULTI", b"EXEC"):
            continue
        if command[0] == b"XTRIM" and command[-2] == b"LIMIT":  # Valkey 8 accepts this form only from its own files
            del command[-2:]
        slot = key_slot(next(word for word in command if word.startswith(b"rb")))
        if slot not in masters:
            masters[slot] = cluster.master_of(slot)
        batches.setdefault(masters[slot], []).append(tuple(command))
    for master, batch in batches.items():
        assert master.commands(*batch, ("WAIT", 1, 30_000), timeout_s=60)[-1] == 1


def load(cluster: Cluster, folder: Path) -> None:
    """Repeat the writes of a release. Half of them end up in a snapshot, and the others in the file after it."""
    reader = hiredis.Reader()
    reader.feed(commands_of(folder).read_bytes())
    commands = list(iter(reader.gets, False))
    half = len(commands) // 2
    send_to_masters(cluster, commands[:half])
    for node in cluster.nodes:
        wait_for_rewrite(node)
        node.command("BGREWRITEAOF")
        wait_for_rewrite(node)
    send_to_masters(cluster, commands[half:])
    for group in ("7", streams_group.GROUP):  # their static members must not expire during the test
        beats = GroupKeys("rb", group).beats
        master = cluster.master_of(key_slot(beats))
        for member in master.command("ZRANGE", beats, 0, -1):
            master.command("ZADD", beats, int(time.time() + 600) * 1000, member)


@contextlib.contextmanager
def an_upgraded_cluster() -> Iterator[Cluster]:
    """Store the last release's data in Valkey 8, and upgrade. After the block, all must be there and continue."""
    nodes = [Server(*read_compose_options(), *DEFAULT_SNAPSHOTS, binary=install_valkey_8()) for _ in range(6)]
    cluster = Cluster(nodes, masters=3)
    with a_folder() as folder, started(nodes):
        assert nodes[0].info("valkey_version").startswith("8.1.")
        facts = unpack(RELEASES[-1], folder)
        run_init_service(cluster)
        load(cluster, folder)
        nodes_by_id = cluster.by_id()
        replace_servers(nodes, valkey_binary())
        run_init_service(cluster)
        yield cluster
        assert cluster.by_id() == nodes_by_id
        with a_worker(cluster.url, folder / "bucket") as worker:
            now = read(worker, has_all=True) | finish(worker, cluster.url, folder, has_all=True)
        changes = differences({name: facts[name] for name in now}, now)
        assert not changes, "\n".join(changes)


def test_the_compose_file_opens_the_data_of_valkey_8() -> None:
    with an_upgraded_cluster() as cluster:
        release_line = cluster.nodes[0].info("valkey_version").rpartition(".")[0]
        assert SERVICE["image"] == f"valkey/valkey:{release_line}-alpine"


def test_the_old_compose_file_destroys_nothing_and_works_after_the_steps_of_the_guide() -> None:
    [message] = re.findall(r'exits with "(.*?)"', ADVICE)
    [commands] = re.findall(r"```text\n(.*?)\s*```", ADVICE, re.DOTALL)
    with an_upgraded_cluster() as cluster:
        with pytest.raises(RuntimeError, match=message):
            replace_servers(cluster.nodes, install_valkey_8())
        replace_servers(cluster.nodes, valkey_binary())
        run_init_service(cluster)

        # An atomic move leaves commands in the files that Valkey 8 does not know.
        slot = key_slot(b"meta")
        target = next(node for node in map(cluster.master_of, (0, 16_383)) if node is not cluster.master_of(slot))
        cluster.migrate_atomically(slot, target)

        for node in cluster.nodes:
            node.commands(*(tuple(line.split()) for line in commands.splitlines()))
            wait_for_rewrite(node)
        replace_servers(cluster.nodes, install_valkey_8())
        run_init_service(cluster)


def test_copies_with_voters_get_valkey_9_one_at_a_time_under_load(tmp_path: Path) -> None:
    """Kubernetes replaces them whatever their roles are. So the last old copy may have to follow a new master."""

    def upgrade(nemesis: Nemesis, plan: Plan) -> None:
        shards = nemesis.world.storage
        first, second, last = shards.nodes
        for node in (first, second):
            replace_servers([node], valkey_binary())
            shards.heal()
        last.kill()
        wait_until(lambda: shards.shard_of(0).master != last.address, what="a new copy leads")
        shards.heal()
        replace_servers([last], valkey_binary())
        shards.heal()

    plan = Plan(shards=1, binary=install_valkey_8(), clients=FEW, rate=10)
    outcome = run(plan, tmp_path / "history.jsonl", upgrade)
    outcome.raise_if_timed_out()
    assert outcome.valid, (outcome.verdict.findings, outcome.codes)
