"""Jobs beside the other queues on Redis, with and without results. `clients/queues` describes the load."""

import sys

from bench.contenders import SDK_CONTENDERS, Contender, valkey_over_tcp
from bench.libraries import QUEUES, QueueLibrary, python
from bench.runs import Sample, Samples, Sizes, Workload, run_client

JOBS = 10_000
JOBS_OF_OTHERS = 1_500
STEPS = ("send_serial", "send", "run")
SUFFIXES = {False: "", True: "_result"}
"""The end of the name of a measure, by whether jobs have results."""


def queues(contender: Contender, sizes: Sizes) -> Samples:
    """Send and run jobs that do nothing. Each run has a Valkey of its own, in memory, over TCP."""
    if isinstance(contender, QueueLibrary):
        interpreter = str(python(contender.packages))
        client = f"queues.with_{contender.name}"
        count = JOBS_OF_OTHERS
    else:
        interpreter = sys.executable
        client = "queues.with_redbroker"
        count = JOBS
    samples = {}
    for has_results, suffix in SUFFIXES.items():
        with valkey_over_tcp(contender) as storage:
            load = {"storage": storage.storage_url, "count": count, "results": has_results}
            figures, _ = run_client(client, storage, interpreter=interpreter, **load)
        for step in STEPS:
            samples[f"queues_{step}{suffix}"] = Sample(figures[step]["jobs_per_s"], {"client": figures[step]["cpu_us"]})
    return samples


MEASURE_NAMES = [f"queues_{step}{suffix}" for suffix in SUFFIXES.values() for step in STEPS]
ALL = (Workload(queues, MEASURE_NAMES, (*SDK_CONTENDERS, *(library.name for library in QUEUES))),)
