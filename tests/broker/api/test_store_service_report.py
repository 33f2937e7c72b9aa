"""What a client may report for the map of services, and what it cannot do to the reports of others."""

import logging

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.base.troubles import Owner, Trouble
from redbroker.base.types import BROADCAST
from redbroker.broker.api import store_service_report
from redbroker.engine.reports import activity
from redbroker.engine.reports.service_reports import (
    ERASED_REASON,
    REPORT_BYTES_MAX,
    Flow,
    ServiceReport,
    encode_report,
    load_reports,
)
from tests.support.queue_calls import Team
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


async def store(team: Team, *flows: Flow, report_id: str = "1", text: bytes | None = None) -> ErrorCode:
    if text is None:
        text = encode_report(ServiceReport(team.name, "sdk", "pod:1", dict.fromkeys(flows, 1.0)))
    response = await team.worker.send(store_service_report.API, 0, report_id=report_id, text=text)
    return ErrorCode(response.error_code)


async def load(team: Team) -> list[ServiceReport]:
    return [seen.report for seen in await load_reports(team.engine.activity, "processes")]


async def test_what_a_client_may_not_use_is_left_out_without_a_denial(
    worker: DirectWorker, caplog: pytest.LogCaptureFixture
) -> None:
    shop = await Team.of(worker, "shop")
    await Team.of(worker, "bank")
    own = [Flow("shop.orders"), Flow("shop.orders", "shop.billing", "shop.dlq"), Flow("shop.orders", BROADCAST)]
    foreign = [Flow("bank.jobs"), Flow("bank.jobs", "shop.billing"), Flow("shop.orders", "bank.jobs")]
    foreign.append(Flow("bank.jobs", BROADCAST))
    with caplog.at_level(logging.INFO):
        assert await store(shop, *own, *foreign, Flow("shop.jobs", "shop.jobs", "bank.dlq")) is ErrorCode.NONE
        shop.worker.broker.audit.flush()
        assert "denied" not in caplog.text
        await shop.call("create", queue="bank.jobs")
        shop.worker.broker.audit.flush()
        assert "denied" in caplog.text  # so this test would have seen one
    [report] = await load(shop)
    assert report.rates.keys() == {*own, Flow("shop.jobs", "shop.jobs")}


async def test_a_client_can_neither_replace_nor_push_out_the_report_of_another_user(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(activity.CLUSTER_LIMITS, "processes", (600_000, 4))
    shop = await Team.of(worker, "shop")
    bank = await Team.of(worker, "bank")
    await store(bank, report_id="1")
    for number in range(10):
        await store(shop, report_id=str(number))
    await store(bank, report_id="2")
    assert sorted(report.service for report in await load(shop)) == ["bank", "bank", "shop", "shop"]


@pytest.mark.parametrize("text", [b"", b"[]", b'{"service": 1}', b" " * REPORT_BYTES_MAX + b"{}"], ids=len)
async def test_a_malformed_report_is_rejected_and_deletes_nothing(worker: DirectWorker, text: bytes) -> None:
    shop = await Team.of(worker, "shop")
    await store(shop)
    assert await store(shop, text=text) is ErrorCode.INVALID_REQUEST
    assert len(await load(shop)) == 1


async def test_a_client_cannot_report_troubles_of_the_work_of_others(worker: DirectWorker) -> None:
    shop = await Team.of(worker, "shop")
    await Team.of(worker, "bank")
    own = [
        Owner("shop.billing", "shop.orders"),
        Owner("shop.billing"),
        Owner(topic="shop.orders"),
        Owner(is_outbox=True),
    ]
    foreign = [Owner("bank.jobs"), Owner("shop.billing", "bank.jobs"), Owner(topic="bank.jobs", is_outbox=True)]
    troubles = tuple(Trouble(owner, "stall", "stopped", "it hangs", "Wait.", 30.0, 1) for owner in (*own, *foreign))
    await store(shop, text=encode_report(ServiceReport("shop", "sdk", "pod:1", {}, troubles=troubles)))
    [report] = await load(shop)
    assert report.troubles == troubles[: len(own)]


@pytest.mark.parametrize("owner", [Owner(topic="shop.orders"), Owner("shop.app", "shop.orders"), Owner("shop.app")])
async def test_a_reason_from_before_an_erasure_is_not_stored(worker: DirectWorker, owner: Owner) -> None:
    shop = await Team.of(worker, "shop")
    topic = await shop.engine.topics.create("shop.orders", 1)
    await shop.engine.topics.mark_erased(topic, await shop.engine.activity.cluster_now_ms() - 600_000)
    earlier = Trouble(owner, "stall", "stopped", "Ann hangs", "Wait.", 900.0, 1, reason_age_s=700.0)
    of_earlier_release = earlier._replace(reason_age_s=None)
    later = earlier._replace(reason_age_s=1.0)
    others = [earlier._replace(owner=other) for other in (Owner(topic="shop.bills"), Owner("shop.other"))]
    troubles = (earlier, of_earlier_release, later, *others)
    rates = {Flow("shop.orders", "shop.app"): 0.0}
    await store(shop, text=encode_report(ServiceReport("shop", "sdk", "pod:1", rates, troubles=troubles)))
    [report] = await load(shop)
    assert [trouble.reason for trouble in report.troubles] == [ERASED_REASON] * 2 + ["Ann hangs"] * 3
