"""The format and the limits of the reports for the map of services."""

import orjson
import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.reports.service_reports import (
    REPORT_BYTES_MAX,
    Flow,
    OutboxState,
    ServiceReport,
    decode_report,
    encode_report,
    load_reports,
    store_report,
)

SMALL = ServiceReport("web", "sdk", "pod:1", {Flow("a"): 1.5, Flow("b", "g", "b.dlq"): 0.0}, OutboxState(3, 1, 9.5))
LARGE = SMALL._replace(rates={Flow(f"{number}".zfill(240)): float(number) for number in range(5_000)})


def test_a_report_of_a_later_version_is_read_without_its_malformed_rows() -> None:
    value = orjson.loads(encode_report(SMALL))
    value["later"] = True
    value["writes"] += [["c", -1], ["d", "fast"], None]
    value["reads"][0].append("later")
    assert decode_report(orjson.dumps(value)) == SMALL


def test_a_large_report_keeps_its_busiest_topics() -> None:
    text = encode_report(LARGE)
    report = decode_report(text)
    assert len(text) <= REPORT_BYTES_MAX
    assert report is not None
    assert min(report.rates.values()) == 5_000 - len(report.rates)


async def test_only_small_reports_are_stored_while_records_are_rejected(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(engine.pressure, "get_rejection", lambda key: KafkaError(ErrorCode.KAFKA_STORAGE_ERROR))
    await store_report(engine.activity, "1", SMALL)
    with pytest.raises(KafkaError):
        await store_report(engine.activity, "2", LARGE)
    assert [seen.report for seen in await load_reports(engine.activity, "processes")] == [SMALL]
