"""The two rules for the list of problems find each anomaly, and accept its twin."""

from dataclasses import replace

import pytest

from tests.system.faults.list_checker import Work, build_listing, check_listings

NOW_S = 1_000.0
WAITING = Work("waiting", ("billing",), due_s=900)
JUST_DONE = Work("just done", ("billing",), due_s=0, begun_s=990, ended_s=990)
LONG_DONE = Work("long done", ("billing",), due_s=0, begun_s=0, ended_s=699)
DROPPED = replace(LONG_DONE, is_dropped=True)
CASES = {
    "work stands still": ([WAITING], {}, ["unlisted"]),
    "and is listed": ([WAITING], {"billing": "warning"}, []),
    "but only as harmless": ([WAITING], {"billing": "info"}, ["unlisted"]),
    "but another group is listed": ([WAITING], {"mails": "critical"}, ["unlisted"]),
    "for less than 90 s": ([replace(WAITING, due_s=911)], {}, []),
    "a backlog shrinks": ([WAITING, JUST_DONE], {}, []),
    "that of another group does": ([WAITING, replace(JUST_DONE, owners=("mails",))], {}, ["unlisted"]),
    "one call hangs among good ones": ([replace(WAITING, begun_s=900), JUST_DONE], {}, ["unlisted"]),
    "work was dropped": ([DROPPED], {}, ["unlisted"]),
    "and stays listed": ([DROPPED], {"billing": "warning"}, []),
    "which excuses no other warning": ([DROPPED], {"billing": "warning", "mails": "warning"}, ["false-warning"]),
    "a warning stays": ([LONG_DONE], {"billing": "warning"}, ["false-warning"]),
    "for less than five minutes": ([JUST_DONE], {"billing": "warning"}, []),
    "during a planned pause": ([LONG_DONE, replace(WAITING, due_s=2_000)], {"billing": "warning"}, ["false-warning"]),
}


@pytest.mark.parametrize(("all_work", "severities", "anomalies"), CASES.values(), ids=CASES)
def test_the_rules(all_work: list[Work], severities: dict[str, str], anomalies: list[str]) -> None:
    problems = [
        {"id": group, "severity": severity, "name": "shop", "services": [], "readers": [{"group": group}]}
        for group, severity in severities.items()
    ]
    listing = build_listing(NOW_S, problems)
    assert [anomaly for anomaly, _ in check_listings(all_work, [listing], starts_s={})] == anomalies


def test_a_new_process_gets_time_for_waiting_work_but_excuses_no_loss() -> None:
    listings = [build_listing(NOW_S, [])]
    assert not list(check_listings([WAITING], listings, starts_s={"billing": [950]}))
    assert list(check_listings([WAITING], listings, starts_s={"billing": [900], "mails": [950]}))
    assert list(check_listings([DROPPED], listings, starts_s={"billing": [950]}))


@pytest.mark.parametrize(
    ("work", "is_named"),
    [(WAITING, True), (replace(WAITING, due_s=680), False), (replace(WAITING, ended_s=900, is_dropped=True), False)],
)
def test_a_long_call_names_only_work_that_may_be_slow(work: Work, is_named: bool) -> None:
    listing = build_listing(NOW_S, [{"id": "stalled:billing:long_call", "severity": "info", "name": "billing"}])
    assert bool(list(check_listings([work], [listing], starts_s={}))) != is_named
