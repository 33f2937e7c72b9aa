"""Drawn programs whose work fails have no anomaly, and faults that are planted in a copy of the product are found."""

import shutil
from pathlib import Path

import pytest

from tests.simulation.failing.program import COMBINATIONS, KINDS
from tests.simulation.limits.test_runs import Planted, run_seeds
from tests.simulation.test_runs import ROOT
from tests.support.repetitions import long_seeds, quick_and_long

FAILING = ("--kind", "failing")
RULE = "app/calls/fault_rule.py"
WATCH = "app/calls/outage_watch.py"
WORK = "app/handlers/order/partition_work.py"
NOTE = "engine/rules/done_records.py"
RETRIES = "app/retries.py"
SUBSCRIPTION = "app/handlers/subscription.py"
SENDS = "app/handlers/call/send_memory.py"
EQUAL_SENDS = "(send for _, other, send in self._listed if other == content)"
FAULTS = {
    "a handler without options has five attempts": (
        48,
        Planted("wrong-dead-letter", RETRIES, "if has_dlq or has_number:", "if True:"),
    ),
    "keep_order is off unless it is asked for": (
        306,
        Planted("out-of-order", RETRIES, "given.keep_order is not False", "given.keep_order is True"),
    ),
    "records without a key never wait for each other": (
        71,
        Planted("out-of-order", SUBSCRIPTION, "not self.has_limited_attempts or self._has_written_keep_order", "False"),
    ),
    "a deploy resets the attempts": (
        283,
        Planted("attempt-reset", "app/handlers/commit/done_notes.py", "inherited.done.attempts.get(offset)", "None"),
    ),
    "a retry sends again": (51, Planted("sent-again", SENDS, "self._take_earlier(block, digest) or ", "")),
    "two equal sends of one attempt are one": (
        51,
        Planted("lost", SENDS, "send = StoredSend()\n", f"send = next({EQUAL_SENDS}, StoredSend())\n"),
    ),
    "each failure counts": (295, Planted("wrong-dead-letter", RULE, "return suspect.is_at_fault", "return True")),
    "no key is at fault": (591, Planted("missing-dead-letter", RULE, "\nMARGIN = 6", "\nMARGIN = 6_000")),
    "probes do not slow down": (295, Planted("too-many-calls", WATCH, "min(round_count, len(DELAYS_S) - 1)", "0")),
    "probes are rare": (295, Planted("slow-recovery", WATCH, "3.2, 4.0)", "3.2, 400.0)")),
    "events of another function pass in the only partition": (
        265,
        Planted("out-of-order", WORK, "self._orders_all_keys = orders_all_keys", "self._orders_all_keys = False"),
    ),
    "the note is not read": (1, Planted("repeated", NOTE, "if offset >= self.end:", "if True:")),
    "the note covers waiting records": (
        1,
        Planted("lost", NOTE, "index = bisect_right(self.open_ranges, (offset, math.inf))", "return True"),
    ),
}
"""Each with a seed that finds it."""


@pytest.mark.slow
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("seeds", quick_and_long(range(5, 8), long_seeds(0, COMBINATIONS)))
def test_drawn_programs_have_no_anomaly(seeds: range, tmp_path: Path) -> None:
    code, output = run_seeds(tmp_path, seeds, FAILING)
    assert code == 0, output
    assert output.count("ok seed") == len(seeds)


@pytest.mark.long
@pytest.mark.timeout(3_600)
def test_a_failure_of_hours_has_no_anomaly(tmp_path: Path) -> None:
    code, output = run_seeds(tmp_path, long_seeds(0, len(KINDS)), ("--kind", "failing-for-hours"))
    assert code == 0, output


def test_each_fault_has_its_place_in_the_source() -> None:
    for name, (_, fault) in FAULTS.items():
        assert (ROOT / "redbroker" / fault.file).read_text().count(fault.right) == 1, name


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_is_found(name: str, tmp_path: Path) -> None:
    seed, fault = FAULTS[name]
    shutil.copytree(ROOT / "redbroker", tmp_path / "redbroker")
    path = tmp_path / "redbroker" / fault.file
    path.write_text(path.read_text().replace(fault.right, fault.wrong))
    _, output = run_seeds(tmp_path, range(seed, seed + 1), FAILING)
    assert f" x {fault.anomaly}: " in output
