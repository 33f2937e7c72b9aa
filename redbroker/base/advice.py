"""A warning that says what to do about it.

    LATE = Advice(__name__, "{operation} got a late record.", fix="raise grace=.")
    LATE.about(operation="count-1").log()

Each `Advice` is a constant of its module. So a test can list them all, and check that each fix has been followed.
"""

import logging
from collections.abc import Hashable, Mapping
from dataclasses import KW_ONLY, dataclass

from redbroker.base.folded_log import REMINDER_S, RateLimitedLog

RESET_COST = "A reset deletes the state, which is rebuilt from the records that the topics still have."
PAST_RESULTS = "Past results are corrected only by `redbroker streams reset`, which sends all results again."

_reminders: dict[str, RateLimitedLog] = {}  # by the name of the logger


@dataclass(frozen=True, eq=False)
class Advice:
    """A kind of problem, and its fix. The strings can have {fields}, which `about` fills in.

    logger       the name of the logger: that of the module
    problem      what has happened, and what follows from it
    fix          what the user can do; empty if nothing needs to be done
    needs_reset  whether the fix includes a reset of the app. The warning then says what that costs
    deletes      what else the fix deletes, if anything. The warning says so
    leaves_past  whether results are wrong already, and stay so without a reset. The warning says so
    """

    logger: str
    problem: str
    _: KW_ONLY
    fix: str = ""
    needs_reset: bool = False
    deletes: str = ""
    leaves_past: bool = False

    def about(self, **facts: object) -> Finding:
        """Return one occurrence of the problem. `facts` has a value for each field."""
        return Finding(self, facts)


@dataclass(frozen=True)
class Finding:
    """One occurrence of a problem. `str` returns the warning."""

    advice: Advice
    facts: Mapping[str, object]

    def __str__(self) -> str:
        advice = self.advice
        sentences = [advice.problem]
        if advice.deletes:  # before the fix, which can end with a command to copy
            sentences.append(f"Note that the fix deletes {advice.deletes}.")
        if advice.fix:
            sentences.append(f"Fix: {advice.fix}")
        if advice.leaves_past:
            sentences.append(PAST_RESULTS)
        if advice.needs_reset:
            sentences.append(RESET_COST)
        return " ".join(sentences).format_map(self.facts)

    def log(self) -> None:
        """Log the warning now."""
        logging.getLogger(self.advice.logger).warning("%s", self)

    def log_limited(self, logs: dict[str, RateLimitedLog], key: Hashable, interval_s: float | None = None) -> None:
        """Log the warning, or only count it if one with the same `key` was logged within the interval.

        `logs` belongs to the caller, and remembers what was logged. It is empty at first.
        """
        name = self.advice.logger
        if name not in logs:
            logs[name] = RateLimitedLog(logging.getLogger(name), interval_s=interval_s)
        logs[name].add(key, logging.WARNING, "%s", self)

    def remind(self) -> None:
        """Log a problem that can affect every record: at once, and then every `REMINDER_S` while it occurs."""
        self.log_limited(_reminders, key=(self.advice, *self.facts.values()), interval_s=REMINDER_S)


def forget_reminders() -> None:
    """Forget what `Finding.remind` has logged, so that it logs each problem at once again."""
    _reminders.clear()
