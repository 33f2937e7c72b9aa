"""The workload that shows what voters cost (docs/guides/quorum.md)."""

from bench.contenders import Contender
from bench.runs import Sample, Samples, Sizes, Workload
from bench.workloads.sdk import direct

BATCH_BYTES = 65_536


def acks_all(contender: Contender, sizes: Sizes) -> Samples:
    """Append with acks=all to two copies with fsync: records of 1 KiB, then batches of 64 KiB."""
    single, cpu = direct("appends", contender, seconds=sizes.window_seconds, record_bytes=1024)
    batches, batches_cpu = direct("appends", contender, seconds=sizes.window_seconds, record_bytes=BATCH_BYTES)
    return {
        "acks_all": Sample(single["appends_per_s"], cpu),
        "acks_all_batches": Sample(batches["appends_per_s"] * BATCH_BYTES / 1e6, batches_cpu),
    }


ALL = (Workload(acks_all, ("acks_all", "acks_all_batches"), ("copies", "voters")),)
