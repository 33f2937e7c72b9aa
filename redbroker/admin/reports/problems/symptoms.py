"""Decides when the work in a link or an outbox is late. That is the key `health` of the map of services."""

from collections.abc import Iterable
from typing import get_args

from redbroker.admin.reports.service_rows import Health as Health
from redbroker.admin.reports.service_rows import LinkRow, OutboxRow

STOPPED_S = 60.0
"""A group without members has stopped if its oldest unread record has waited for so long. A restart takes less."""
BEHIND_S = 300.0
"""A group with members lags if its oldest unread record has waited for so long, as in the alert GroupLagsBehind."""
OUTBOX_BEHIND_S = 60.0
"""An outbox lags if its oldest row has waited for so long."""


def find_worst(healths: Iterable[Health]) -> Health:
    """Return the worst of these, or `fine` if there is none. A service or topic is as its worst link or outbox."""
    return min(healths, key=get_args(Health).index, default="fine")


def get_due(link: LinkRow) -> int:
    """Return how many records of a link are due. It is 0 if that is unknown."""
    return link["due"] or 0


def get_wait_s(link: LinkRow) -> float:
    """Return how long the oldest due record of a link has waited."""
    return link["due_s"] or 0.0


def assess_link(link: LinkRow) -> Health:
    """Return how a service gets on with a topic. Writing is always fine."""
    waited_s = get_wait_s(link)
    has_no_reader = link["members"] == 0 and not link["records_per_s"]  # with `assign()`, a reader is no member
    if has_no_reader and waited_s >= STOPPED_S:
        return "stopped"
    if link["outage"] is not None:
        return "outage"
    if waited_s >= BEHIND_S:
        return "lags"
    if link["open_dead_letters"]:
        return "dead_letters"
    return "unknown" if link["error"] else "fine"


def assess_outbox(outbox: OutboxRow) -> Health:
    """Return how an outbox is: it is behind if a row has failed, or has waited for `OUTBOX_BEHIND_S`."""
    if outbox["outage_s"]:  # a service that has ended in an outage may be unable to start
        return "outage" if outbox["has_relay"] else "stopped"
    is_behind = outbox["failed"] > 0 or outbox["oldest_s"] >= OUTBOX_BEHIND_S
    if not is_behind:
        return "fine"
    return "lags" if outbox["has_relay"] else "stopped"
