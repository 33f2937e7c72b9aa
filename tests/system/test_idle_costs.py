"""What idle processes cost three masters with replicas. Commands include those inside scripts.

`make bench ARGS="--only fleet"` has the exact figures.
"""

import time
from collections import deque

import pytest

from tests.support.fleet import Counts, Fleet, a_fleet
from tests.support.servers import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

SETTLE_S_MAX = 75


def wait_for_quiet_window(fleet: Fleet, commands_per_s: float, window_s: int) -> None:
    """Wait until the fleet opens no connection for `window_s`, and has at most this rate.

    A busy machine delays the end of the start, and so that window. A process that costs too much never has one.
    """
    window = deque[Counts](maxlen=window_s)
    for _ in range(SETTLE_S_MAX + window_s):
        window.append(fleet.count(lambda: time.sleep(1)))
        totals = {name: sum(counts[name] for counts in window) for name in window[0]}
        rate = totals["commands"] / totals["seconds"]
        if len(window) == window_s and rate <= commands_per_s and totals["connects"] == 0:
            return
    pytest.fail(f"the last window had {rate:.1f} commands a second, and {totals['connects']} new connections")


def test_idle_senders_cost_one_command_a_second_and_open_no_connection() -> None:
    """The elected one may cost two. The window includes a report for the map of services."""
    with a_fleet() as fleet:
        fleet.start("send", 4)
        wait_for_quiet_window(fleet, commands_per_s=3 * 1 + 2, window_s=30)


def test_idle_pods_with_ten_handlers_cost_80_commands_a_second_and_open_no_connection() -> None:
    with a_fleet() as fleet:
        fleet.install(["billing"], topics=10)
        fleet.start("handle", 3, name="billing", topics=10)
        wait_for_quiet_window(fleet, commands_per_s=3 * 80, window_s=15)


def test_maintenance_costs_the_same_with_eight_processes_as_with_one() -> None:
    """Retention runs so often that it has most commands. So a second process that maintains would double them."""
    with a_fleet({"REDBROKER_RETENTION_CHECK_MS": "500"}) as fleet:
        fleet.install(["billing"], topics=1)
        fleet.start("send")
        wait_until(lambda: fleet.measure_rates(1)["commands"] > 200, what="retention runs")
        with_one = fleet.measure_rates(5)["commands"]
        fleet.start("send", 7)
        time.sleep(4)  # until they have stood for election
        with_eight = fleet.measure_rates(5)["commands"]
        assert 0.5 < with_eight / with_one < 1.7
