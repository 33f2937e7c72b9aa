"""The commands of docs/guides/restore.md restore the data of each kind of storage."""

import re
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.support.clusters import a_cluster, a_master
from tests.support.command import command
from tests.support.quorum import DURABLE, a_quorum
from tests.support.servers import Server, wait_until

PAGE = Path(__file__).parents[2] / "docs" / "guides" / "restore.md"
SNAPSHOT = "umask 077\nredis-cli -h HOST -p PORT --rdb backup.rdb"
pytestmark = [pytest.mark.slow, pytest.mark.needs("redis-cli")]


def shell(script: str, *servers: Server, **variables: object) -> None:
    """Run commands of the page for each server."""
    for server in servers:
        names = {"DATA": str(server.directory), **{name: str(value) for name, value in variables.items()}}
        done = subprocess.run(["sh", "-euc", script], env=names, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr


def blocks() -> tuple[str, str]:
    """The commands that set old data aside, and those that restore a snapshot."""
    aside, restore = re.findall(r"```sh\n( *mkdir .*?)```", PAGE.read_text(), re.S)
    return aside, restore


def shown(text: str, server: Server, folder: Path) -> str:
    """A command of the page, for a real server."""
    page = PAGE.read_text()
    assert f"`{text}`" in page or f"```sh\n{text}\n```" in page
    address = text.replace("HOST:PORT", server.address).replace("HOST", "127.0.0.1").replace("PORT", str(server.port))
    return address.replace("backup.rdb", str(folder / "backup.rdb")).replace("FOLDER", str(folder))


def run(url: str, *words: str) -> str:
    """Run a command that succeeds."""
    result = command(*words, "--storage", url)
    assert result.code == 0, result.err
    return result.out


def fill(url: str, folder: Path) -> list[str]:
    """Store records, and return them."""
    lines = [f"order {number}" for number in range(500)]
    (folder / "lines").write_text("\n".join(lines))
    run(url, "topic", "create", "orders", "-p", "6")
    run(url, "produce", "orders", "--file", str(folder / "lines"))
    return sorted(lines)


def restored(url: str) -> list[str]:
    """The records after a restore. New ones can be stored, too."""
    found = sorted(run(url, "consume", "orders").splitlines())
    run(url, "topic", "create", "new", "-p", "6")
    return found


def stop_one_after_the_other(servers: Sequence[Server]) -> None:
    for server in servers:
        server.kill()
        time.sleep(0.5)  # a replica may take over


def test_the_embedded_storage(tmp_path: Path) -> None:
    assert "`DIR/appendonlydir`" in PAGE.read_text()
    url = f"embedded:{tmp_path}/data"
    data = tmp_path / "data" / "appendonlydir"
    lines = fill(url, tmp_path)
    shutil.copytree(data, tmp_path / "backup")
    run(url, "topic", "delete", "orders", "--yes")
    shutil.rmtree(data)
    shutil.copytree(tmp_path / "backup", data)
    assert restored(url) == lines


def test_one_master_and_its_replica(tmp_path: Path) -> None:
    aside, restore = blocks()
    with a_master(1, *DURABLE) as (master, replica):
        lines = fill(master.url, tmp_path)
        shell(shown(SNAPSHOT, replica, tmp_path), replica)
        assert (tmp_path / "backup.rdb").stat().st_mode & 0o077 == 0
        run(master.url, "topic", "delete", "orders", "--yes")
        master.options = DURABLE
        stop_one_after_the_other((master, replica))
        shell(aside, master, replica)
        shell(restore, master, BACKUP=tmp_path / "backup.rdb")
        master.start()
        replica.start()
        wait_until(lambda: replica.info("master_link_status") == "up")
        assert restored(master.url) == lines


def test_a_redis_cluster(tmp_path: Path) -> None:
    aside, restore = blocks()
    with a_cluster(3, 1, *DURABLE) as cluster:
        lines = fill(cluster.url, tmp_path)
        shell(shown("redis-cli --cluster backup HOST:PORT FOLDER", cluster.nodes[0], tmp_path), cluster.nodes[0])
        for node in cluster.nodes:
            shutil.copy(node.directory / "nodes.conf", tmp_path / f"{node.port}.conf")
        cluster.failover(0)
        run(cluster.url, "topic", "delete", "orders", "--yes")
        stop_one_after_the_other(cluster.nodes)
        shell(aside, *cluster.nodes)
        with_snapshot = []
        for node in cluster.nodes:
            shutil.copy(tmp_path / f"{node.port}.conf", node.directory / "nodes.conf")
            [myself] = [line.split()[0] for line in (node.directory / "nodes.conf").open() if "myself" in line]
            for snapshot in tmp_path.glob(f"*{myself}.rdb"):
                shell(restore, node, BACKUP=snapshot)
                with_snapshot.append(node.start())
        assert len(with_snapshot) == 3
        cluster.heal()
        assert restored(cluster.url) == lines


def test_voters(tmp_path: Path) -> None:
    """The copies are stopped one after the other, so the first master is not in sync, and gets the backup."""
    aside, restore = blocks()
    with a_quorum() as quorum:
        lines = fill(quorum.url, tmp_path)
        first, *others = quorum.shards[0]
        shell(shown(SNAPSHOT, first, tmp_path), first)
        run(quorum.url, "topic", "delete", "orders", "--yes")
        stop_one_after_the_other((first, *others))
        shell(aside, first, *others)
        for server in (*others, first):  # all disks are empty
            server.start()
        status = ("cluster", "status", "--storage", quorum.url)
        wait_until(lambda: "has lost its data" in command(*status).out.replace("\n", " "), what="status names the loss")
        time.sleep(1)
        assert command(*status).code == 4, "no empty copy has become the master"
        assert "redbroker cluster status shows the cause" in command("topic", "list", "--storage", quorum.url).err
        first.kill()  # a restore that begins now
        shell(aside.replace("old", "older"), first)
        shell(restore, first, BACKUP=tmp_path / "backup.rdb")
        first.start()
        wait_until(
            lambda: f"elect 0 {first.address}" in command(*status).out.replace("\n", " "),
            what="status says how to continue",
        )
        run(quorum.url, "cluster", "elect", "0", first.address, "--accept-loss")
        quorum.wait_in_sync()
        assert restored(quorum.url) == lines
