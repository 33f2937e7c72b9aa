"""What handlers and operators really did, and which states a trace may therefore show. It never looks at a topic."""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

UNFINISHED = frozenset({"waiting", "running", "retrying", "delayed"})


@dataclass
class Death:
    """A last attempt that has failed."""

    error: str
    attempts: int
    state: str = "open"
    has_later_success: bool = False
    is_sent_again: bool = False
    """Whether an operator has sent its record to the group since."""
    is_repaired: bool = False
    """Whether the group has finished all that it was sent since, and the last of it has succeeded."""


@dataclass
class Work:
    """What one group was given of one record, and what it has done with it."""

    owed: int = 1
    """How often it was sent to the group and has neither succeeded nor died."""
    has_failed: bool = False
    is_delayed: bool = False
    leaves_trace: bool = True
    """False for a job that stores neither a result nor a dead letter."""
    deaths: list[Death] = field(default_factory=list)

    @property
    def open_deaths(self) -> list[Death]:
        return [death for death in self.deaths if death.state == "open"]

    def list_true_states(self) -> set[str]:
        """Return the states that describe this work. There can be several, for example if it was sent twice."""
        if not self.owed and not self.leaves_trace:
            return {"unknown"}
        states = {"dead"} if self.open_deaths else set()
        if self.owed and self.is_delayed:
            return {"delayed"}
        if self.owed:
            return states | {"waiting", "running"} | ({"retrying"} if self.has_failed else set())
        if states:
            return states
        if self.deaths and self.deaths[-1].state == "dismissed":
            if self.deaths[-1].is_repaired:
                return {"done"}
            return {"dismissed", "done"} if self.deaths[-1].has_later_success else {"dismissed"}
        return {"done"}


class Ledger:
    """The work of all groups, by the value of the record and the group. Each record has its own value."""

    def __init__(self) -> None:
        self.works: defaultdict[str, dict[str, Work]] = defaultdict(dict)
        self.keys: dict[str, str] = {}
        self._watchers: list[defaultdict[tuple[str, str], set[str]]] = []

    def add(self, key: str, value: str, works: dict[str, Work]) -> None:
        self.keys[value] = key
        self.works[value] = works
        self.note_change()

    def send_again(self, value: str, group: str) -> None:
        work = self.works[value][group]
        work.owed += 1
        for death in work.deaths:
            death.is_sent_again = True
        self.note_change()

    def succeed(self, value: str, group: str) -> None:
        work = self.works[value][group]
        work.owed -= 1
        for death in work.deaths:
            death.has_later_success = True
            death.is_repaired = death.is_sent_again and not work.owed
        self.note_change()

    def fail(self, value: str, group: str, error: Exception, attempt: int, *, is_last: bool) -> None:
        work = self.works[value][group]
        work.has_failed = True
        if is_last:
            work.owed -= 1
            work.deaths.append(Death(f"{type(error).__name__}: {error}", attempt))
        self.note_change()

    def note_change(self) -> None:
        """Add the states that are true now to those of each `watch`."""
        for states in self._watchers:
            for value, works in self.works.items():
                for group, work in works.items():
                    states[value, group] |= work.list_true_states()

    @contextmanager
    def watch(self) -> Iterator[dict[tuple[str, str], set[str]]]:
        """Collect, by value and group, each state that is true at some moment of the block."""
        states: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
        self._watchers.append(states)
        self.note_change()
        try:
            yield states
        finally:
            self._watchers = [other for other in self._watchers if other is not states]
