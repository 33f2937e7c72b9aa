"""The ports of `redbroker dev --copies`. tests/cli/test_dev.py runs the whole cluster."""

import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from redbroker.engine.redis.embedded import lock_file
from redbroker.engine.storage import StorageError
from redbroker.features.quorum.local import HOST, LocalCluster
from redbroker.settings.config import Settings


def test_two_clusters_on_one_machine_have_different_ports(tmp_path: Path) -> None:
    with ExitStack() as stack:
        for number in range(3):
            cluster = LocalCluster(tmp_path / str(number), 3)
            for process in (*cluster.copies, *cluster.voters):
                stack.enter_context(socket.create_server((HOST, process.port)))


def test_a_folder_keeps_its_number_of_copies(tmp_path: Path) -> None:
    LocalCluster(tmp_path, 3)
    with pytest.raises(StorageError, match=r"has 3 copies\. fix: --copies 3"):
        LocalCluster(tmp_path, 2)


async def test_a_cluster_that_runs_is_not_started_again(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, 3)
    with (tmp_path / "cluster.lock").open("w") as lock:
        assert lock_file(lock.fileno())
        with pytest.raises(StorageError, match="Another `redbroker dev` runs the cluster"):
            async with cluster.running(Settings(storage_url=cluster.url)):
                pass
    assert not any(process.is_running for process in (*cluster.copies, *cluster.voters))
