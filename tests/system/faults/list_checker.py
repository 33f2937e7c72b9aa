"""The two rules for the list of problems. They know the work that users have sent, and nothing of how the list is made.

| anomaly | what it is |
|---|---|
| unlisted | work has been due for 90 s without progress, or was dropped, and the list does not name its owner |
| false-warning | all work has been done for five minutes, and a warning names no owner that has dropped some |

Work makes progress while it waits for its first call and other work of its owner ends. An attempt that fails is none.
The start of a process of its owner counts as progress, because that may be the repair.

Only a warning or a critical problem names an owner. But a correct call may take five minutes, so until then it is
enough that the list shows it as a long call.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

STANDSTILL_S = 90.0
CALM_S = 300.0
LONG_CALL_MAX_S = 310.0
"""The default of `stuck_after_s`, and the time until a report shows it."""


@dataclass(frozen=True)
class Work:
    """A record, a job or an event that was accepted. Times are infinite for never.

    owners       the list must name one of these groups, queues or services with an outbox
    due_s        when it was accepted, or when its planned wait ends
    begun_s      when it was first called, after that time
    ended_s      when it has succeeded, or was dropped
    is_dropped   it is a dead letter, or was skipped or deleted
    is_optional  the list may name it, but need not
    """

    name: str
    owners: tuple[str, ...]
    due_s: float
    begun_s: float = math.inf
    ended_s: float = math.inf
    is_dropped: bool = False
    is_optional: bool = False


@dataclass(frozen=True)
class Listing:
    """The list at one time: for the id of each warning or critical problem, what it names."""

    at_s: float
    names_by_id: Mapping[str, frozenset[str]]
    groups_with_long_calls: frozenset[str] = frozenset()


def build_listing(at_s: float, problems: Iterable[Mapping[str, Any]]) -> Listing:
    """Return the listing of the `problems` of `redbroker doctor --format json`."""
    names_by_id = {}
    groups_with_long_calls = set()
    for problem in problems:
        if problem["severity"] in ("warning", "critical"):
            groups = [reader["group"] for reader in problem["readers"]]
            names_by_id[problem["id"]] = frozenset([problem["name"], *problem["services"], *groups])
        elif problem["id"].endswith(":long_call"):
            groups_with_long_calls.add(problem["name"])
    return Listing(at_s, names_by_id, frozenset(groups_with_long_calls))


def check_listings(
    all_work: Sequence[Work], listings: Iterable[Listing], starts_s: Mapping[str, Sequence[float]]
) -> Iterator[tuple[str, str]]:
    """Yield the name and an example of each anomaly. `starts_s` says for each owner when its processes have started."""
    for listing in listings:
        yield from _find_unlisted(all_work, listing, starts_s)
        yield from _find_false_warnings(all_work, listing)


def _find_unlisted(
    all_work: Sequence[Work], listing: Listing, starts_s: Mapping[str, Sequence[float]]
) -> Iterator[tuple[str, str]]:
    since_s = listing.at_s - STANDSTILL_S
    names = frozenset().union(*listing.names_by_id.values())
    moving_owners = {work.owners for work in all_work if since_s < work.ended_s <= listing.at_s}
    started = {owner for owner, times_s in starts_s.items() for at_s in times_s if since_s < at_s <= listing.at_s}
    examples = {}
    for work in all_work:
        if work.is_optional or work.due_s > since_s or names.intersection(work.owners):
            continue
        may_be_slow = not work.is_dropped and work.due_s > listing.at_s - LONG_CALL_MAX_S
        if may_be_slow and listing.groups_with_long_calls.intersection(work.owners):
            continue
        is_next_in_line = work.begun_s > since_s and work.owners in moving_owners
        if work.is_dropped and work.ended_s <= since_s:
            examples.setdefault(work.owners, f"{work.name} was dropped at {work.ended_s:.0f}")
        elif work.ended_s > listing.at_s and not is_next_in_line and started.isdisjoint(work.owners):
            examples.setdefault(work.owners, f"{work.name} has been due since {work.due_s:.0f}")
    for owners, example in examples.items():
        listed = list(listing.names_by_id)
        yield "unlisted", f"at {listing.at_s:.0f}, {listed} does not name {' or '.join(owners)}: {example}"


def _find_false_warnings(all_work: Sequence[Work], listing: Listing) -> Iterator[tuple[str, str]]:
    earlier_work = [work for work in all_work if work.due_s <= listing.at_s]
    done_s = max((work.ended_s for work in earlier_work), default=-math.inf)
    if done_s > listing.at_s - CALM_S:
        return
    dropping_owners = {owner for work in earlier_work if work.is_dropped for owner in work.owners}
    for problem_id, names in listing.names_by_id.items():
        if not names & dropping_owners:
            yield "false-warning", f"{problem_id} is listed at {listing.at_s:.0f}, and all is done since {done_s:.0f}"
