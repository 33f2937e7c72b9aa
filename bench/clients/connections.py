"""Opens connections one after another, each with an ApiVersions request, and keeps them open."""

import socket
import time
from contextlib import ExitStack
from typing import Any

from bench.clients import run
from bench.frames import api_versions_request, receive


def connections(bootstrap: str, count: int) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    port = int(bootstrap.rpartition(":")[2])
    request = api_versions_request()
    cpu = time.process_time()
    with ExitStack() as stack:
        began = time.perf_counter()
        for _ in range(count):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            connection.sendall(request)
            receive(connection)
        seconds = time.perf_counter() - began
        cpu_s = time.process_time() - cpu
    return {"connections_per_s": count / seconds, "cpu_us": cpu_s / count * 1e6, "served": count}


if __name__ == "__main__":
    run(connections)
