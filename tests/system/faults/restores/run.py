"""One run: faults follow each other in a drawn order, and after each, the services must catch up by themselves."""

import logging
import math
import shutil
import time
from collections.abc import Iterable
from pathlib import Path
from random import Random

from tests.system.faults.history import read_history
from tests.system.faults.restores.checker import Ending, find_missing
from tests.system.faults.restores.drawn import PROBLEMS, READERS, RESTORES, SHOP_LOSSES, TWINS
from tests.system.faults.restores.services import SERVICES
from tests.system.faults.restores.stage import Setup, Stage
from tests.system.faults.verdict import Verdict
from tests.system.faults.versions import TODAY, Version

log = logging.getLogger(__name__)

CATCH_UP_S = 75.0
"""After so long, all sessions and locks have ended."""
LAST_ORDER_S = 5.0
"""A run that has failed waits only so long for the orders that are under way."""
NEW_ORDERS = 12
"""So many orders after a fault show that the services work again."""
SEEK_S = 10.0
POLL_S = 0.5
REMOTE_EVERY = 3


def draw_setup(seed: int, version: Version) -> Setup:
    """Return the set-up of a seed. Two in a row give each reader batches, and each third one has a worker."""
    batched = (READERS[seed % len(READERS)],) if version == TODAY else ()
    remote = tuple(Random(seed).sample(list(SERVICES), 2)) if seed % REMOTE_EVERY == 0 else ()
    return Setup(version, batched, remote)


def run_restores(seed: int, names: Iterable[str], folder: Path, setup: Setup, catch_up_s: float = CATCH_UP_S) -> Ending:
    """Cause the named faults in their order, until the services do not catch up after one. Return what is left."""
    dice = Random(seed)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    log.info("with batches: %s; through a worker: %s", setup.batched, setup.remote)
    with Stage(folder, setup) as stage:
        catch_up(stage, "the start", CATCH_UP_S)
        for name in names:
            log.info("%s", name)
            if not cause_fault(stage, name, Random(dice.random()), catch_up_s):
                catch_up_s = LAST_ORDER_S
                break
        stage.stop_ordering()
        catch_up(stage, "the last order", catch_up_s, new_orders=0)
        stage.wait_for_outboxes()
        stage.read_problems()
        return read_ending(stage)


def cause_fault(stage: Stage, name: str, dice: Random, catch_up_s: float) -> bool:
    """Cause a fault, and return whether the services have caught up. Around a twin, note what Redis has."""
    if name in TWINS:
        sent_orders = stage.read_effects()["booked"]
        stage.wait_for_outboxes()
        events_before = stage.redis.read_events()
    since_s = time.monotonic()
    stage.history.add("fault", "invoke", name=name)
    RESTORES[name](stage, dice)
    stage.history.add("fault", "ok", name=name)
    has_caught_up = catch_up(stage, name, catch_up_s, may_seek=name in SHOP_LOSSES)
    if name in TWINS:
        events = {"events_before": events_before, "events_after": stage.redis.read_events()}
        stage.history.add("twin", "ok", name=name, since=since_s, sent_orders=sent_orders, **events)
    if has_caught_up and name in PROBLEMS:
        stage.read_problems(expected=PROBLEMS[name])
    return has_caught_up


def catch_up(
    stage: Stage, name: str, timeout_s: float, new_orders: int = NEW_ORDERS, *, may_seek: bool = False
) -> bool:
    """Wait until all orders so far and some new ones have their effects. Note in the history if they do not.

    The timeout counts from the last progress, because the backlog after an old copy grows with the length of the run.
    With `may_seek`, a person looks at the list of problems when nothing but jobs has been missing for a while.
    """
    began_s = time.monotonic()
    first_order = stage.number_next_order()
    seek_s = began_s + SEEK_S if may_seek else math.inf
    while True:
        time.sleep(POLL_S)
        stage.note_ended_processes()
        ending = Ending(list(read_history(stage.history_path)), stage.read_effects(), events={})
        awaited = sorted(order for order in ending.kept_orders if order >= first_order)[:new_orders]
        last_order = max(awaited or ending.kept_orders, default=first_order)
        missing = sorted((order, effect) for effect, order in find_missing(ending) if order <= last_order)
        if len(awaited) == new_orders and not missing:
            log.info("caught up in %.1f s", time.monotonic() - began_s)
            stage.history.add("catch-up", "ok", name=name)
            return True
        if time.monotonic() > seek_s and {effect for _, effect in missing} == {"confirmed"}:
            stage.run_jobs_again()
            began_s = time.monotonic()
            seek_s = math.inf
        if time.monotonic() > find_last_progress_s(ending, began_s, last_order) + timeout_s:
            stage.history.add("catch-up", "fail", name=name, count=len(missing), example=missing[:3])
            return False


def find_last_progress_s(ending: Ending, began_s: float, last_order: int) -> float:
    """Return when a group has last read an awaited record. To read it once more since `began_s` is no progress."""
    first_read_s: dict[tuple[str, int], float] = {}
    for read in ending.select("read", "ok"):
        if read["at"] > began_s and read["order"] <= last_order:
            first_read_s.setdefault((read["event"], read["order"]), read["at"])
    return max(first_read_s.values(), default=began_s)


def read_ending(stage: Stage) -> Ending:
    stage.note_ended_processes()
    return Ending(list(read_history(stage.history_path)), stage.read_effects(), stage.redis.read_events())


def describe_verdict(verdict: Verdict) -> list[str]:
    """Return the lines of the report: what was checked, and each kind of anomaly with a few examples."""
    lines = [", ".join(f"{count} {name}" for name, count in verdict.counts.items())]
    for finding in verdict.findings.values():
        name = finding.name if finding.fatal else f"{finding.name} (tolerated)"
        lines.append(f"{name}, {finding.count} times: {'; '.join(finding.examples)}")
    return lines
