"""The rule by which a member of the SDK decides that the process of another member is gone.

A member is *present* while a connection of its process is open. Members check each other. An absent one is gone if it
stays absent for `GRACE_S`, while the member that watches it gets replies all the time.

Redis begins a new *era* of a group whenever a living member turns out to have lost its connection. Only members that
have checked in the current era count as absent: the others may have lost their connections in the same way.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

GRACE_S = 2.0
"""For so long, a living process can be absent without losing anything."""
CREDIT_S_MAX = 0.5
"""The time between two checks counts up to this. In a longer gap, Redis or the network may have stood still."""
SUSPECTS_MAX = 100


class Sighting(NamedTuple):
    """The reply to a check.

    is_present    whether the member that checks is present itself. If not, it learns nothing of the others
    has_peers     whether there is anyone else to watch
    group_epoch   changes when members join or leave
    """

    is_present: bool = False
    has_peers: bool = False
    group_epoch: int = 0
    era: str = ""
    absent_ids: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Suspects:
    """The members that were absent at the last check, each with how long it has been seen absent in `era`."""

    era: str = ""
    checked_s: float = 0.0
    absent_s: dict[str, float] = field(default_factory=dict)

    @property
    def gone_ids(self) -> list[str]:
        """The members whose work others may take."""
        return [member_id for member_id, absent_s in self.absent_s.items() if absent_s >= GRACE_S]


def observe(suspects: Suspects, sighting: Sighting, now_s: float) -> Suspects:
    """Return for how long each member has been seen without a connection, after a check with the result `sighting`.

    A member that is no longer absent is dropped. All times begin again in a new era, which means that living members
    may have lost their connections. A gap between checks counts at most `CREDIT_S_MAX`, because Redis or the network
    may have stood still. After a check that has failed, pass an empty `Sighting`.
    """
    earlier_absent_s = suspects.absent_s if sighting.era == suspects.era else {}
    credit_s = min(now_s - suspects.checked_s, CREDIT_S_MAX)
    absent_s = {}
    for member_id in sighting.absent_ids[:SUSPECTS_MAX]:
        if member_id in earlier_absent_s:
            absent_s[member_id] = earlier_absent_s[member_id] + credit_s
        else:
            absent_s[member_id] = 0.0
    return Suspects(sighting.era, now_s, absent_s)
