"""The workloads with Java's clients run Kafka's own tools, and count only if all records have arrived."""

from dataclasses import replace

import pytest

from bench.clients import java
from bench.contenders import Dev
from bench.harness import choose
from bench.runs import QUICK
from bench.workloads import WORKLOADS
from tests.support.kafka_jars import jars
from tests.support.tools import fetched


@pytest.mark.long
def test_both_tools_report_a_rate_and_the_cpu_time_of_each_process() -> None:
    fetched(jars(), "Java and Maven")
    [workload] = choose(WORKLOADS, ["java_1k"])
    samples = workload.run(Dev(), replace(QUICK, records_1k=5_000))
    assert isinstance(samples, dict)
    assert tuple(samples) == workload.measures
    for sample in samples.values():
        assert sample.value > 0
        assert sample.cpu_us.keys() == {"client", "broker", "storage"}


def test_a_missing_record_fails_the_measurement(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = [
        "start.time, end.time, data.consumed.in.nMsg, nMsg.sec, fetch.nMsg.sec",
        "WARNING: Exiting before consuming the expected number of records",
        "10:00:00:000, 10:00:11:000, 99, 9.0, 9.9",
    ]
    monkeypatch.setattr(java, "run_tool", lambda *_: (lines, 1.0))
    assert java.measure("consume", "127.0.0.1:1", "orders", records=99, record_bytes=1)["records_per_s"] == 9.9
    with pytest.raises(RuntimeError, match="99 of 100"):
        java.measure("consume", "127.0.0.1:1", "orders", records=100, record_bytes=1)
