"""The ports of `redbroker dev --copies`. tests/cli/test_dev.py runs the whole cluster."""

from __future__ import annotations

import socket
from contextlib import ExitStack
from pathlib import Path

from redbroker.engine.quorum.local import HOST, LocalCluster


def test_two_clusters_on_one_machine_have_different_ports(tmp_path: Path) -> None:
    with ExitStack() as stack:
        for number in range(3):
            cluster = LocalCluster(tmp_path / str(number), 3)
            for process in (*cluster.copies, *cluster.voters):
                stack.enter_context(socket.create_server((HOST, process.port)))
