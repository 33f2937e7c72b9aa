"""Requests between two processes, beside FastStream on NATS, and delayed events. `clients/asking` has the programs."""

import contextlib
import sys
from collections.abc import Callable, Iterator

from bench.contenders import Contender, valkey_over_tcp
from bench.libraries import NATS, python
from bench.measures import ASKING, ASKING_CALLERS
from bench.runs import Sample, Samples, Sizes, Turns, Workload, run_client, run_in_turns
from bench.servers import Server
from tests.system.faults.versions import ROOT

TURNS = 5
COUNTS = {"lone": 150, "32": 960}
"""With these requests, each measurement takes some tenths of a second."""


@contextlib.contextmanager
def run_prices(contender: Contender) -> Iterator[Callable[[str, str], Sample]]:
    """Run a server, the service and its client. Yields a function that measures one way to ask, for one row."""
    if contender is NATS:
        server = NATS.storage()
        program = [str(python(NATS.packages)), "-m", "bench.clients.asking.with_nats"]
    else:
        server = valkey_over_tcp(contender)
        program = [sys.executable, "-m", "bench.clients.asking.with_redbroker"]
    environment = {"PYTHONPATH": str(ROOT), **contender.environment}
    with (
        server as running,
        contextlib.closing(Server([*program, "service", running.storage_url], environment)),
        run_in_turns([*program, "client", running.storage_url], environment) as ask,
    ):
        yield lambda way, row: Sample(float(ask(f"{way} {ASKING_CALLERS[row]} {COUNTS[row]}")))


def asking(contender: Contender, sizes: Sizes) -> Turns:
    """Measure all rows in each turn. RedBroker also sends jobs, and waits for their results."""
    with run_prices(contender) as take:
        while True:
            samples: Samples = {}
            for row in ASKING_CALLERS:
                request = take("request", row)
                samples[f"asking_{row}"] = request
                if contender is not NATS:
                    job = take("job", row)
                    samples[f"asking_{row}_job"] = job
                    samples[f"asking_{row}_ratio"] = Sample(request.value / job.value)
            yield samples


def delayed_events(contender: Contender, sizes: Sizes) -> Samples:
    """Use one Valkey without persistence."""
    with valkey_over_tcp(contender) as storage:
        figures, _ = run_client("delayed_events", storage, storage=storage.storage_url, count=sizes.paced_records)
    return {"delayed_events_p99": Sample(figures["p99_ms"])}


ALL = (
    Workload(asking, [what.name for what in ASKING], ("valkey", NATS.name), turns=TURNS),
    Workload(delayed_events, ("delayed_events_p99",)),
)
