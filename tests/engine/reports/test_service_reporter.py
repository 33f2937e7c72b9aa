"""The rates that a process measures, and how often it reports them."""

from collections.abc import Callable

from redbroker.engine.reports.service_reporter import LOOK_S, RATE_WINDOW_S, Counters, ReportSchedule
from redbroker.engine.reports.service_reports import FRESH_MS, REFRESH_S, Flow, OutboxState, ServiceReport

ORDERS = Flow("orders")


def simulate(
    count_at: Callable[[int], int], outbox_at: Callable[[int], OutboxState | None] = lambda _: None
) -> dict[int, ServiceReport]:
    """Return the reports of five minutes, by their time."""
    schedule = ReportSchedule(now_s=0)
    reports = {}
    for now_s in range(int(LOOK_S), 301, int(LOOK_S)):
        counters = Counters("web", "sdk", "pod:1", {ORDERS: count_at(now_s)}, outbox_at(now_s))
        report = schedule.measure(counters, now_s)
        if schedule.is_due(report, now_s):
            schedule.note_stored(report, now_s)
            reports[now_s] = report
    return reports


def test_steady_traffic_and_a_busy_outbox_are_only_refreshed() -> None:
    reports = simulate(lambda now_s: 40 * now_s, lambda now_s: OutboxState(now_s % 7, 0, 0.1))
    assert list(reports) == list(range(5, 301, int(REFRESH_S)))
    assert {report.rates[ORDERS] for report in reports.values()} == {40}
    assert 2 * REFRESH_S + LOOK_S < FRESH_MS / 1000  # one failed report does not make it look stopped


def test_the_end_of_traffic_and_a_failed_row_are_reported_at_once() -> None:
    reports = simulate(lambda now_s: 40 * min(now_s, 100), lambda now_s: OutboxState(1, int(now_s >= 210), 0.1))
    assert reports[105].rates[ORDERS] < 40
    assert reports[100 + int(RATE_WINDOW_S)].rates[ORDERS] == 0
    assert reports[210].outbox == OutboxState(1, 1, 0.1)


def test_the_outage_of_an_outbox_is_reported_when_it_begins_and_ends() -> None:
    reports = simulate(lambda _: 0, lambda now_s: OutboxState(0, 0, 0.0, outage_s=now_s if 10 <= now_s < 20 else 0))
    assert list(reports)[:4] == [5, 10, 20, 50]


def test_a_counter_that_begins_again_does_not_change_the_rate() -> None:
    reports = simulate(lambda now_s: 40 * (now_s if now_s <= 100 else now_s - 100))
    assert {report.rates[ORDERS] for report in reports.values()} == {40}


def test_the_first_record_of_a_new_client_is_no_high_rate() -> None:
    report = ReportSchedule(now_s=0).measure(Counters("web", "kafka", "", {ORDERS: 1}), now_s=0.002)
    assert report.rates[ORDERS] == 1
