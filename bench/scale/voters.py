"""What voters cost while idle, by the number of shards: `python -m bench.scale.voters [SHARDS …]`."""

from __future__ import annotations

import argparse
import socket
import time

import hiredis

from bench.scale.masters import exact_cpu_seconds, receive
from redbroker.engine.storage import read_address
from tests.support.quorum import a_quorum

IDLE_S = 10
ASKED = 200


def measure(shards: int) -> None:
    """Print the CPU time of three idle voters, and what one of them needs to send its state to a process."""
    with a_quorum(copies=3, shards=shards) as quorum:
        pids = [voter.process.pid for voter in quorum.voters if voter.process]
        before = [exact_cpu_seconds(pid) for pid in pids]
        time.sleep(IDLE_S)
        idle = [(exact_cpu_seconds(pid) - began) / IDLE_S for pid, began in zip(pids, before, strict=True)]
        follower = idle.index(min(idle))
        began = exact_cpu_seconds(pids[follower])
        nbytes = max(ask(quorum.voters[follower].address) for _ in range(ASKED))
        each_s = (exact_cpu_seconds(pids[follower]) - began) / ASKED
    print(
        f"{shards} shards of 3 copies: the leader needs {1000 * max(idle):.0f} ms of CPU per second, a follower"
        f" {1000 * min(idle):.0f}. The state has {nbytes} bytes, and costs {1000 * each_s:.2f} ms per request."
    )


def ask(address: str) -> int:
    """Read the state over a new connection, as workers do. Returns its size."""
    with socket.create_connection(read_address(address), IDLE_S) as connection:
        connection.sendall(hiredis.pack_command(("STATUS",)))
        reader = hiredis.Reader()
        while (reply := reader.gets()) is False:
            reader.feed(receive(connection))
    return len(reply[-1])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m bench.scale.voters", description=__doc__)
    parser.add_argument("shards", type=int, nargs="*", default=[1, 10])
    for count in parser.parse_args().shards:
        measure(count)
