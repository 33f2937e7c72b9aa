"""One run: the elected process is killed or frozen, and stays so until the others have done all its duties.

The run itself opens no engine, because that could be elected, too.
"""

import logging
import random
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO

from redbroker.engine.slots import key_slot
from redbroker.wire.records import iter_records, read_header
from tests.support.fleet import NODE_TIMEOUT_MS
from tests.system.faults.elected.checker import COMPACTED, DUTIES, EXPIRING, MAINTENANCE, Checker
from tests.system.faults.history import History, read_new_lines
from tests.system.faults.mishaps.run import draw_names
from tests.system.faults.world import World, a_world

log = logging.getLogger(__name__)

FAULTS = ("kill-service", "freeze-service", "kill-sender", "freeze-sender")
PROCESSES = {"service": 2, "sender": 3}
ELECTION = "rb:{meta}:maintainer:????????"
"""The lease of the elected process. It ends with a hash of the settings."""
LEASES = f"{ELECTION}*"
"""Also the lease with which a sender compacts a topic. Another sender can have it, and then both fail."""
RATE = 5.0
POLL_S = 0.25
START_S_MAX = 90.0
TAKEOVER_S_MAX = 20.0
"""About twice the lease of a sender, the lease of its compaction, and the retention together."""
HANDOVER_S = 4.0
"""A process that has lost the election maintains until its next renewal. That would hide a failed takeover."""
CALM_S = (1.0, 3.0)


class Stage:
    """The processes of a run, and the checker that follows their history."""

    def __init__(self, world: World, history: History, lines: BinaryIO) -> None:
        self.checker = Checker()
        self._world = world
        self._history = history
        self._lines = lines
        self._started: set[str] = set()

    def cause(self, fault: str, calm_s: float) -> None:
        """Let a process of the fault's kind be elected, and kill or freeze it. A frozen one continues afterwards."""
        action, _, kind = fault.partition("-")
        self._start_missing("sender")
        if kind == "service":
            self._start_missing("service")
        else:  # a service would be elected first
            self._stop("service")
        self._watch_until(lambda: self._list_holders(ELECTION, kind), START_S_MAX)
        self._watch_until(lambda: False, HANDOVER_S)
        if not self._list_holders(ELECTION, kind):
            self.checker.verdict.add("not-elected", fatal=True, example=f"no {kind} before {fault}")
            return
        victims = self._list_holders(LEASES, kind)
        log.info("%s: %s", fault, " and ".join(victims))
        for name in victims:
            self._world.clients[name].send_signal(signal.SIGKILL if action == "kill" else signal.SIGSTOP)
        duties = DUTIES if kind == "service" else MAINTENANCE
        self._history.add("fault", "invoke", name=fault, victims=victims, duties=duties)
        self._watch_until(lambda: not self.checker.awaited_duties, TAKEOVER_S_MAX)
        self._history.add("fault", "ok", name=fault)
        for name in victims:
            if action == "kill":
                self._world.clients.pop(name).communicate()
            else:
                self._world.clients[name].send_signal(signal.SIGCONT)
        self._watch_until(lambda: False, calm_s)  # a process that continues may still believe that it is elected

    def finish(self) -> None:
        """Stop the senders, let services run the remaining jobs, and stop them, too."""
        self._start_missing("service")
        self._stop("sender")
        self._watch_until(lambda: not self.checker.list_waiting_jobs(), START_S_MAX)
        codes = self._world.end_clients()
        self._history.add("ended", "ok", codes=codes)
        self._look()
        for name, code in codes.items():
            if code != 0:
                self.checker.verdict.add("process-failed", fatal=True, example=f"{name} ended with {code}")

    def _list_processes(self, kind: str) -> list[str]:
        return [name for name in self._world.clients if kind in name]

    def _start_missing(self, kind: str) -> None:
        for _ in range(PROCESSES[kind] - len(self._list_processes(kind))):
            self._world.client(f"electable-{kind}", topic="", partitions=1, rate=RATE)
        self._watch_until(lambda: self._started.issuperset(self._world.clients), START_S_MAX)
        if missing := self._world.clients.keys() - self._started:
            raise TimeoutError(f"processes that did not start: {sorted(missing)}")

    def _stop(self, kind: str) -> None:
        names = self._list_processes(kind)
        self._world.stop_clients(names)
        for name in names:
            del self._world.clients[name]

    def _list_holders(self, pattern: str, kind: str) -> list[str]:
        """Return the processes of this kind that have a lease whose key matches the pattern."""
        master = self._world.storage.master_of(key_slot(b"meta"))
        pids = set()
        for key in master.command("KEYS", pattern):
            if holder := master.command("HGET", key, "holder"):
                _host, pid, _random = holder.split()
                pids.add(int(pid))
        return [name for name in self._list_processes(kind) if self._world.clients[name].pid in pids]

    def _watch_until(self, condition: Callable[[], object], timeout_s: float) -> None:
        """Check the topics and the history again and again, until the condition is true or the time is over."""
        deadline_s = time.monotonic() + timeout_s
        self._look()
        while not condition() and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
            self._look()

    def _look(self) -> None:
        """Write to the history what the topics hold, and pass its new lines to the checker."""
        self._history.add("look", "invoke")
        self._history.add("look", "ok", stored={topic: self._read_values(topic) for topic in (EXPIRING, COMPACTED)})
        for op in read_new_lines(self._lines):
            self.checker.add(op)
            if op["f"] == "open":
                self._started.add(op["by"])

    def _read_values(self, topic: str) -> list[str]:
        master = self._world.storage.master_of(self._world.slot(topic, 0))
        values = []
        for _, (_, batch, *_) in master.command("XRANGE", f"rb:{{{topic}:0}}:log", "-", "+"):
            if not read_header(batch).control:
                values += [bytes(record.value or b"").decode() for record in iter_records(batch)]
        return values


def run_elected(seed: int, seconds: float, path: Path) -> Checker:
    """Cause each fault once, and more until the time is over. Return the checker, which has read the whole history."""
    dice = random.Random(seed)
    history = History(path, "nemesis")
    with a_world(path, workers=0, apart=False) as world, path.open("rb") as lines:
        for node in world.storage.nodes:
            node.command("CONFIG", "SET", "cluster-node-timeout", NODE_TIMEOUT_MS)
        stage = Stage(world, history, lines)
        for fault in draw_names(dice, FAULTS, deadline_s=time.monotonic() + seconds):
            stage.cause(fault, calm_s=dice.uniform(*CALM_S))
        stage.finish()
    history.close()
    return stage.checker


def describe_result(checker: Checker) -> list[str]:
    """Return the lines of the report: how long each duty has waited at most, and the anomalies."""
    counts = checker.verdict.counts
    conclusion = "nothing lost or stalled" if checker.verdict.valid else "FAILED"
    lines = [f"{counts['faults']} faults, {counts['acknowledged']} acknowledged records and jobs: {conclusion}"]
    for fault, waits_s in sorted(checker.longest_waits_s.items()):
        waits = [f"{duty} after {wait_s:.1f} s" for duty, wait_s in sorted(waits_s.items())]
        lines.append(f"{fault}: {', '.join(waits)}")
    for finding in checker.verdict.findings.values():
        examples = "; ".join(finding.examples)
        lines.append(f"{finding.name}, {finding.count} times: {examples}")
    return lines
