"""The report of a fault run."""

from pathlib import Path

import pytest

from tests.system.faults.checker import Verdict
from tests.system.faults.report import again, conclusion
from tests.system.faults.run import LOADS, Outcome, Plan


def outcome(verdict: Verdict, **codes: int | None) -> Outcome:
    verdict.counts.update(faults=9, acknowledged=19_518)
    return Outcome(Plan(), verdict, {}, codes, Path("history"), 1.0, "Valkey 9")


def test_losses_with_acks_1_are_shown_separately():
    verdict = Verdict()
    verdict.add("lost-write", False, "one:0", 46)
    assert conclusion(outcome(verdict, writer=0)) == (
        "9 faults, 19,518 records acknowledged; nothing lost, doubled or hidden of what acks=all acknowledged;"
        " tolerated: 46 lost-write"
    )


def test_anomalies_and_failed_clients_are_named():
    verdict = Verdict()
    verdict.add("duplicate", True, "all:0", 2)
    assert conclusion(outcome(verdict, reader=None, writer=0)) == (
        "9 faults, 19,518 records acknowledged; ANOMALIES: 2 duplicate; reader ended with None"
    )


@pytest.mark.parametrize(
    ("plan", "command"),
    [
        (Plan(seed=7, clients=LOADS["all"]), "make faults SEED=7"),
        (Plan(seed=7, clients=LOADS["all"], cluster=False), 'make faults SEED=7 ARGS="--single"'),
        (Plan(seed=7, clients=LOADS["all"], shards=2), 'make faults SEED=7 ARGS="--voters"'),
        (Plan(seed=7, clients=LOADS["all"], shards=1), 'make faults SEED=7 ARGS="--voters --shards 1"'),
        (
            Plan(seed=7, clients=LOADS["transactions"], binary="redis-server", cluster=False),
            'make faults SEED=7 ARGS="--redis --single --load transactions"',
        ),
    ],
)
def test_the_command_to_repeat_a_run_has_all_flags(plan, command):
    assert again(plan) == command
