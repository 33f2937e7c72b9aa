"""What the map of services shows to a reader who may see only a part of the cluster."""

import pytest

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.service_facts import ServiceFacts
from redbroker.admin.reports.services import build_service_map
from redbroker.engine.reports.service_reports import Flow, OutboxState, SeenReport, ServiceReport


def is_of_shop(name: str) -> bool:
    return name.startswith("shop.")


@pytest.mark.parametrize("flow", [Flow("bank.payments"), Flow("shop.orders", group="bank.audit")])
def test_a_service_of_another_team_with_the_same_name_stays_hidden(flow: Flow) -> None:
    own = SeenReport(0, ServiceReport("main", "sdk", "shop-pod:1", {Flow("shop.orders"): 1.0}))
    foreign = SeenReport(0, ServiceReport("main", "sdk", "bank-pod:1", {flow: 1.0}, OutboxState(7, 1, 600.0)))
    topics = frozenset({"shop.orders", "bank.payments"})
    facts = ServiceFacts(now_ms=0, topics=topics, groups={}, processes=[own, foreign], remembered=[foreign])

    shop = ReportRequest(sees_topic=is_of_shop, sees_group=is_of_shop, allows=lambda _, name: is_of_shop(name))
    [service] = build_service_map(facts, [], shop)["services"]
    assert [process["name"] for process in service["processes"]] == ["shop-pod:1"]
    assert (service["outboxes"], service["health"]) == ([], "fine")

    [service] = build_service_map(facts, [], ReportRequest())["services"]
    assert (len(service["processes"]), service["health"]) == (2, "lags")
