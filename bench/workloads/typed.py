"""A typed handler that sends a result, beside FastStream. `clients/typed` has the programs."""

import contextlib
import sys
from collections.abc import Callable, Iterator

from bench.contenders import SDK_CONTENDERS, Contender, Running, valkey, valkey_over_tcp
from bench.libraries import FASTSTREAM, python
from bench.measures import TYPED_ROWS
from bench.runs import Sample, Samples, Sizes, Turns, Workload, run_client, run_in_turns
from bench.servers import Server, ask_ping
from tests.support.clusters import a_cluster
from tests.support.servers import free_port
from tests.system.faults.versions import ROOT

TURNS = 3
COUNTS = {"rate": 1_500, "p50": 20}
FASTSTREAM_COUNTS = {"rate": 300, "p50": 20}
"""With these events, each measurement takes some tenths of a second."""


def build_command(contender: Contender, *arguments: str) -> list[str]:
    """Return the command that runs the contender's program."""
    if contender is FASTSTREAM:
        return [str(python(FASTSTREAM.packages)), "-m", "bench.clients.typed.with_faststream", *arguments]
    return [sys.executable, "-m", "bench.clients.typed.with_redbroker", *arguments]


def run_service(contender: Contender, url: str) -> contextlib.closing[Server]:
    """Start the process with the handlers."""
    environment = {"PYTHONPATH": str(ROOT), **contender.environment}
    return contextlib.closing(Server(build_command(contender, "service", url), environment))


@contextlib.contextmanager
def run_shop(contender: Contender, url: str) -> Iterator[Callable[[str, str], Sample]]:
    """Run a service and its client. Yields a function that takes a measure of one kind of handler."""
    counts = FASTSTREAM_COUNTS if contender is FASTSTREAM else COUNTS
    with (
        run_service(contender, url) as service,
        run_in_turns(build_command(contender, "client", url, str(service.pid)), contender.environment) as ask,
    ):
        yield lambda measure, kind: Sample(float(ask(f"{measure} {kind} {counts[measure]}")))


def handle_in_turns(contender: Contender, url: str, prefix: str) -> Turns:
    """Measure all rows in each turn."""
    with run_shop(contender, url) as take:
        while True:
            yield {f"{prefix}_{measure}_{kind}": take(measure, kind) for measure, kind in TYPED_ROWS}


def typed_memory(contender: Contender, sizes: Sizes) -> Turns:
    """Use one Valkey without persistence."""
    with valkey_over_tcp(contender) as storage:
        yield from handle_in_turns(contender, storage.storage_url, "typed_memory")


def typed_fsync(contender: Contender, sizes: Sizes) -> Turns:
    """Use one Valkey that has each write on disk before it replies."""
    port = free_port()
    with contextlib.closing(valkey(port, "--appendonly", "yes", "--appendfsync", "always")) as server:
        server.wait_until(port, ask_ping)
        yield from handle_in_turns(contender, f"redis://127.0.0.1:{port}", "typed_fsync")


def typed_cluster(contender: Contender, sizes: Sizes) -> Samples:
    """Count the requests for a lone event on three masters with a replica each."""
    with a_cluster() as cluster, run_service(contender, cluster.url):
        ports = [node.port for node in cluster.nodes if node.info("role") == "master"]
        running = Running(environment=contender.environment)
        figures, _ = run_client("typed.lone_requests", running, storage=cluster.url, master_ports=ports)
    return {"typed_cluster_requests": Sample(figures["requests"])}


def list_measures(prefix: str) -> list[str]:
    """Return the measures that `handle_in_turns` yields."""
    return [f"{prefix}_{measure}_{kind}" for measure, kind in TYPED_ROWS]


CONTENDERS = (*SDK_CONTENDERS, FASTSTREAM.name)
ALL = (
    Workload(typed_memory, list_measures("typed_memory"), CONTENDERS, turns=TURNS),
    Workload(typed_fsync, list_measures("typed_fsync"), CONTENDERS, turns=TURNS),
    Workload(typed_cluster, ("typed_cluster_requests",), SDK_CONTENDERS, once=True),
)
