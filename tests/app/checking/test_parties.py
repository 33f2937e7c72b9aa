"""The work of a check grows with the number of types, and not with its square."""

import sys
from collections.abc import Callable
from typing import Any

import pytest

from redbroker.app.checking.idle_senders import check_idle_senders
from redbroker.app.checking.pairs import check_pairs
from tests.app.checking.deploys import build_app_with_types, build_cluster, build_sample, get_verdict


def count_steps(work: Callable[[], object]) -> int:
    """Return how often `work` calls a function of Python or of C."""
    events = []
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        work()
    finally:
        sys.setprofile(None)
    return len(events)


@pytest.mark.parametrize("service", ["shop", "shipping"])
@pytest.mark.parametrize(("cents", "verdict"), [(int, "safe"), (list[int], "breaks")])
def test_each_further_type_costs_a_check_the_same(service: str, cents: Any, verdict: str) -> None:
    def count_steps_of_check(count: int) -> int:
        deployed = {
            "shop": build_app_with_types(count, cents=int),
            "shipping": build_app_with_types(count, group_count=1, cents=int),
        }
        new = build_app_with_types(count, group_count=int(service == "shipping"), cents=cents)
        sample = build_sample([{"type": f"e{number}", "cents": 1} for number in range(count)], "")

        def check() -> None:
            parties = build_cluster(service, new, deployed)
            parties.sample = sample
            assert get_verdict([*check_pairs(parties), *check_idle_senders(parties)]) == verdict

        return count_steps(check)

    count_steps_of_check(2)  # for what is built at its first use
    assert count_steps_of_check(40) < 10.5 * count_steps_of_check(4)
