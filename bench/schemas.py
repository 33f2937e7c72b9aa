"""The workload of topics with a schema. It uses Redis without a worker."""

from __future__ import annotations

from bench.contenders import Contender
from bench.runs import Sample, Samples, Sizes, Workload, run_client


def avro(contender: Contender, sizes: Sizes) -> Samples:
    """The same orders as JSON and as Avro. The ratio is the lower one of sending and handling."""
    with contender.storage() as storage:
        json, avro = (
            run_client("schemas", storage, storage=storage.storage_url, topic=each, count=sizes.orders // 2)[0]
            for each in ("json", "avro")
        )
    return {
        **{f"avro_{way}": Sample(avro[way], {"client": avro[f"{way}_us"]}) for way in ("send", "handle")},
        "avro_to_json": Sample(min(avro[way] / json[way] for way in ("send", "handle"))),
    }


AVRO = Workload(avro, ("avro_send", "avro_handle", "avro_to_json"), ("valkey",))
