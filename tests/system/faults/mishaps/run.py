"""One run: the shop works, mishaps follow each other in a drawn order, and then the shop works off what is left."""

import logging
import random
import shutil
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from tests.system.faults import list_checker
from tests.system.faults.history import read_history
from tests.system.faults.mishaps.checker import Ending, check, check_dead_letters, expect_effects, measure_takeovers
from tests.system.faults.mishaps.databases import DRIVERS
from tests.system.faults.mishaps.drawn import MISHAPS
from tests.system.faults.mishaps.operator import LOOK_INTERVAL_S, Operator
from tests.system.faults.mishaps.stage import PROCESSES, Stage
from tests.system.faults.versions import TODAY, Version

log = logging.getLogger(__name__)

CATCH_UP_S = 90.0
"""After so long, all sessions and locks have ended, and a backlog is worked off."""
CALM_S = 6.0
EXAMPLES_MAX = 3

Effect = tuple[str, int]


def run_mishaps(
    seed: int, seconds: float, folder: Path, version: Version = TODAY, names: Sequence[str] = tuple(MISHAPS)
) -> Ending:
    """Cause each of the named mishaps once, and more of them until the time is over. Return what the run has left."""
    dice = random.Random(seed)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    remote_services = dice.sample(list(PROCESSES), 2)
    log.info("%s connect to the worker", " and ".join(remote_services))
    # Two seeds in a row give each service both drivers.
    drivers = {service: list(DRIVERS)[(seed + index) % len(DRIVERS)] for index, service in enumerate(PROCESSES)}
    log.info("drivers: %s", drivers)
    given_up: set[Effect] = set()
    with Stage(folder, version, remote_services, drivers) as stage, Operator(stage) as operator:
        wait_for_effects(stage, given_up)
        for name in draw_names(dice, names, deadline_s=time.monotonic() + seconds):
            log.info("%s", name)
            stage.history.add("mishap", "invoke", name=name)
            MISHAPS[name](stage, random.Random(dice.random()))
            stage.history.add("mishap", "ok", name=name)
            wait_for_effects(stage, given_up)
        stage.orders_bad_records = False
        wait_for_dead_letters(stage)
        stage.stop_ordering()
        wait_for_effects(stage, given_up)
        log.info("waiting until the list of problems must be calm")
        time.sleep(list_checker.CALM_S + LOOK_INTERVAL_S)
        operator.read_list()
        return read_ending(stage)


def draw_names(dice: random.Random, names: Sequence[str], deadline_s: float) -> Iterator[str]:
    """Yield all names in a drawn order, and then drawn ones until the deadline."""
    yield from dice.sample(names, len(names))
    while time.monotonic() < deadline_s:
        yield dice.choice(names)


def wait_for_effects(stage: Stage, given_up: set[Effect]) -> None:
    """Let the shop work for a moment, and then until the orders of that moment have all their effects.

    Effects that do not come in time are added to `given_up`, so that later waits do not last as long.
    """
    time.sleep(CALM_S)
    missing = list_effects(expect_effects(stage.read_effects())) - given_up
    deadline_s = time.monotonic() + CATCH_UP_S
    while missing and time.monotonic() < deadline_s:
        time.sleep(1)
        stage.restart_ended_processes()
        missing -= list_effects(stage.read_effects())
    if missing:
        log.info("%d effects are still missing", len(missing))
        given_up |= missing


def list_effects(orders_by_effect: Mapping[str, Iterable[int]]) -> set[Effect]:
    return {(name, order) for name, orders in orders_by_effect.items() for order in orders}


def wait_for_dead_letters(stage: Stage) -> None:
    """Wait until the bad orders have used their attempts. Good ones go on, which shows that nothing is away."""
    deadline_s = time.monotonic() + CATCH_UP_S
    while time.monotonic() < deadline_s:
        if "dead-letter-missing" not in {anomaly.kind for anomaly in check_dead_letters(read_ending(stage))}:
            return
        time.sleep(CALM_S)


def read_ending(stage: Stage) -> Ending:
    return Ending(list(read_history(stage.history_path)), stage.read_effects(), stage.read_dead_letters())


def describe_ending(ending: Ending, folder: Path) -> list[str]:
    """Return the lines of the report: what has happened, and each kind of anomaly with a few examples."""
    log_lines = sum(len(path.read_text().splitlines()) for path in folder.glob("*.log"))
    takeover_s = max(measure_takeovers(ending).values(), default=0.0)
    lines = [
        f"{len(ending.select('mishap', 'ok'))} mishaps, {len(ending.effects.get('placed', ()))} orders,"
        f" {log_lines} lines of log; the slowest takeover took {takeover_s:.1f} s ({folder})"
    ]
    details_by_kind = defaultdict(list)
    for anomaly in check(ending):
        details_by_kind[anomaly.kind].append(anomaly.detail)
    for kind, details in details_by_kind.items():
        lines.append(f"{kind}, {len(details)} times: {'; '.join(details[:EXAMPLES_MAX])}")
    return lines
