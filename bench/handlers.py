"""The workload of an app's handlers. It uses Redis without a worker."""

from __future__ import annotations

from bench.contenders import Contender
from bench.runs import Sample, Samples, Sizes, Workload, run_client


def batch_handler(contender: Contender, sizes: Sizes) -> Samples:
    """The same orders with a handler of single records, and with one of batches."""
    samples: Samples = {}
    with contender.storage() as storage:
        for name, batch in (("handler_single", None), ("handler_batch", 500)):
            found, cpu = run_client(
                "handlers", storage, storage=storage.storage_url, topic=name, count=sizes.orders, batch=batch
            )
            samples[name] = Sample(found["records_per_s"], {"client": cpu["client"]})
    return {**samples, "handler_batch_gain": Sample(samples["handler_batch"].value / samples["handler_single"].value)}


HANDLERS = (Workload(batch_handler, ("handler_single", "handler_batch", "handler_batch_gain"), ("valkey",)),)
