"""Writes to the history what an operator keeps seeing: the list of problems, and the effects in the databases."""

import json
import threading
from collections import defaultdict

from sqlalchemy.exc import OperationalError

from tests.system.faults.mishaps.stage import PROCESSES, Stage

LOOK_INTERVAL_S = 15.0
INCOMPLETE_KINDS = {"redis_down", "cluster_fault", "unknown"}
"""With one of these, the list could not read the work of services."""


class Operator:
    """Looks at the shop within `with`."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._seen_effects: set[tuple[str, int]] = set()
        self._thread = threading.Thread(target=self._watch)
        self._has_ended = threading.Event()

    def __enter__(self) -> Operator:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._has_ended.set()
        self._thread.join()

    def read_list(self) -> None:
        """Note the problems of `doctor`, unless Redis is away, or the version has no such list."""
        output = self._stage.run_command("doctor", "--format=json").stdout
        problems = json.JSONDecoder().raw_decode(output)[0].get("problems") if output.startswith("{") else None
        if problems is not None and not any(problem["kind"] in INCOMPLETE_KINDS for problem in problems):
            self._stage.history.add("problems", "ok", problems=problems)

    def _watch(self) -> None:
        while not self._has_ended.wait(LOOK_INTERVAL_S):
            for service in PROCESSES:
                self._note_effects(service)
            self.read_list()

    def _note_effects(self, service: str) -> None:
        try:
            effects = set(self._stage.read_effects_of(service))
        except OperationalError:  # the database is away, and stores nothing
            return
        orders_by_name = defaultdict(list)
        for name, order in effects - self._seen_effects:
            orders_by_name[name].append(order)
        self._seen_effects |= effects
        for name, orders in orders_by_name.items():
            self._stage.history.add("effects", "ok", name=name, orders=orders)
