"""Measures which share of the work of each function fails, for one subscription or queue.

It counts records and jobs, and not attempts. One counts as failed from a failed first attempt until it succeeds.
The share is that of all work since the oldest failure that was remembered when the newest came. So time alone, in which
failures are forgotten, never raises it.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from redbroker.app.calls.outage_watch import format_reason
from redbroker.base.error_text import format_error_location, hide_secrets
from redbroker.base.troubles import RETRIES, TROUBLES_MAX, Line, Owner, TroubleKey, Troubles
from redbroker.engine.reports.service_reports import FAILURES_MIN, MOST_SHARE, FailureShare

if TYPE_CHECKING:
    from redbroker.app.retries import Retry

REPORTED_ATTEMPT = 5
"""After so many attempts, work with the default `Retry` would be a dead letter."""
REPORTED_S = 60.0
"""Work that has failed twice is also reported when its attempts have taken so long, as with a time limit."""
FAILURES_MAX = 100
RECENT_S = 240.0
"""Work without a next attempt is remembered for so long. Of older failures, only `FAILURES_MIN` are."""
LATE_ATTEMPT_S = 15.0
"""If an attempt is so late, another process has probably made it."""
DELAY_S_MAX = 300.0
"""Work with a longer delay waits as planned, and is remembered only for so long."""
FAILS_AGAIN = "Fix its error. The next attempts follow by themselves."


def is_failure(error: BaseException) -> bool:
    """Return whether an error counts as a failure on the list of problems. A job's `TryAgain` does not."""
    return not getattr(type(error), "_is_planned", False)


@dataclass(slots=True)
class _FailedWork:
    """A record or job that has first failed at `since_s`, and is remembered until `ends_s`.

    The counts are the successes before that failure: of its function, and of all.
    """

    since_s: float
    own_success_count: int
    all_success_count: int
    ends_s: float = 0.0
    error: str = ""


@dataclass(slots=True)
class _Function:
    """The failed work of a function. Its share counts the successes since the failure of `first`.

    `most_since_s` is when most of its work began to fail, and `last_s` when the last attempt has failed.
    """

    first: _FailedWork
    failed: dict[Hashable, _FailedWork] = field(default_factory=dict)
    most_since_s: float | None = None
    last_s: float = 0.0


class Failures:
    """The failures of the work of `owner`. A `function` is a name for operators, and `work` names a record or job."""

    def __init__(self, owner: Owner, troubles: Troubles, now_s: Callable[[], float]) -> None:
        self.owner = owner
        self.troubles = troubles
        self._now_s = now_s
        self._functions: dict[str, _Function] = {}
        self._listed_until_s: dict[Hashable, float] = {}  # for the work that is on the list of problems
        self.success_counts = defaultdict[str, int](int)
        """By function. The caller adds to it, and if `has_any`, also calls `forget`."""
        self.has_any = False

    def note(
        self,
        function: str,
        work: Hashable,
        error: BaseException,
        *,
        attempt: int,
        delay_s: float | None,
        is_left_over: bool = False,
    ) -> None:
        """Count a record or job whose attempt has failed, for the share of its function's work that fails.

        The next attempt follows after `delay_s`. None means that there is none, so the work leaves the list of
        problems, but still counts. A planned error, such as `TryAgain`, is no failure, and clears earlier ones.
        `is_left_over` says that an earlier process has passed over this work, so that its first attempt is a retry.
        """
        if delay_s is None or not is_failure(error):
            self._remove_from_problems(function, work)
        if not is_failure(error):
            self.forget(function, work)
            return
        now_s = self._now_s()
        self.has_any = True
        state = self._functions.get(function)
        if state is None or work not in state.failed:
            # Only a first attempt adds work. When the good work is done, retries alone would look as if all failed.
            if attempt > 1 or is_left_over:
                return
            state = self._add_work(function, work)
        failed = state.failed[work]
        failed.ends_s = now_s + (RECENT_S if delay_s is None else min(delay_s, DELAY_S_MAX) + LATE_ATTEMPT_S)
        failed.error = type(error).__name__ + format_error_location(error)
        state.last_s = now_s
        self._update_most_since(function, state)

    def note_retry(
        self,
        function: str,
        work: Hashable,
        error: BaseException,
        retry: Retry,
        attempt: int,
        *,
        line: Line | None = None,
        duration_s: float = 0.0,
    ) -> None:
        """Put a record or job that waits in Redis for a retry on the operators' list of problems, if it keeps failing.

        `duration_s` is that of its last attempt, and `line` is logged for it. The entry ends by itself when the next
        attempt is overdue, because another process has then probably made that attempt.
        """
        spent_s = attempt * duration_s
        keeps_failing = attempt >= REPORTED_ATTEMPT or (attempt > 1 and spent_s >= REPORTED_S)
        if not (keeps_failing and is_failure(error)):
            return
        ends_in_s = retry.pause_s(attempt) + duration_s + LATE_ATTEMPT_S
        self._listed_until_s[work] = self._now_s() + ends_in_s
        if len(self._listed_until_s) > TROUBLES_MAX:
            del self._listed_until_s[next(iter(self._listed_until_s))]
        self.troubles.note(
            self._build_key(function, work),
            "failing",
            line,
            reason=f"attempt {attempt:,} has failed with {format_reason(error)}",
            remedy=FAILS_AGAIN,
            function=function,
            count=1,
            waited_s=spent_s + sum(map(retry.pause_s, range(1, min(attempt, REPORTED_ATTEMPT)))),
            ends_in_s=ends_in_s,
        )

    def forget(self, function: str, work: Hashable) -> None:
        """Note that work has succeeded."""
        self._remove_from_problems(function, work)
        if function in self._functions:
            self._functions[function].failed.pop(work, None)

    def remove_retries_from_problems(self) -> None:
        """Take all work off the list of problems, as some of it is erased. What fails again is listed again."""
        for key in self.troubles.list_keys(self.owner, RETRIES):
            self.troubles.end(key)

    def drop_old(self) -> None:
        """Forget the failed work whose time is up, and that older than `RECENT_S`, except the newest `FAILURES_MIN`."""
        now_s = self._now_s()
        self._listed_until_s = {work: ends_s for work, ends_s in self._listed_until_s.items() if ends_s > now_s}
        for function, state in list(self._functions.items()):
            state.failed = {work: failed for work, failed in state.failed.items() if failed.ends_s > now_s}
            for work, failed in list(state.failed.items())[:-FAILURES_MIN]:
                if now_s - failed.since_s > RECENT_S:
                    del state.failed[work]
            if state.failed:
                self._update_most_since(function, state)
            else:
                del self._functions[function]
        self.has_any = bool(self._functions or self._listed_until_s)

    def list_shares(self) -> list[FailureShare]:
        """Return a row for each function with failed work: its failures and successes since its oldest failure.

        `others` counts the successes of the other functions in that time, and `most_s` is for how long most of its work
        has failed.
        """
        shares = []
        for function, state in self._functions.items():
            if not state.failed:
                continue
            oldest = state.first
            [(error, _)] = Counter(failed.error for failed in state.failed.values()).most_common(1)
            succeeded = self.success_counts[function] - oldest.own_success_count
            share = FailureShare(
                group=self.owner.group,
                topic=self.owner.topic,
                function=function,
                error=hide_secrets(error),
                failed=len(state.failed),
                succeeded=succeeded,
                others=sum(self.success_counts.values()) - oldest.all_success_count - succeeded,
                window_s=round(self._now_s() - oldest.since_s, 1),
                most_s=0.0 if state.most_since_s is None else round(state.last_s - state.most_since_s, 1),
                last_age_s=round(self._now_s() - state.last_s, 1),
            )
            shares.append(share)
        return shares

    def _add_work(self, function: str, work: Hashable) -> _Function:
        """Remember work that has failed for the first time, and return the state of its function."""
        failed = _FailedWork(self._now_s(), self.success_counts[function], sum(self.success_counts.values()))
        state = self._functions.setdefault(function, _Function(first=failed))
        state.failed[work] = failed
        if len(state.failed) > FAILURES_MAX:
            del state.failed[next(iter(state.failed))]
        state.first = next(iter(state.failed.values()))
        return state

    def _update_most_since(self, function: str, state: _Function) -> None:
        """Set `most_since_s` when most work of a function begins to fail, and clear it when that ends."""
        total = len(state.failed) + self.success_counts[function] - state.first.own_success_count
        if len(state.failed) < MOST_SHARE * total:
            state.most_since_s = None
        elif state.most_since_s is None:
            state.most_since_s = state.last_s

    def _remove_from_problems(self, function: str, work: Hashable) -> None:
        if self._listed_until_s.pop(work, None) is not None:
            self.troubles.end(self._build_key(function, work))

    def _build_key(self, function: str, work: Hashable) -> TroubleKey:
        return TroubleKey(self.owner, RETRIES, (function, work))
