"""The warnings at the start of an app, about shapes of a topology whose results can differ from those of SQL.

Each has a row in the table "Warnings at the start" of docs/guides/streams.md.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.streams.delays import list_order_warnings
from redbroker.streams.joined_windows import list_window_join_warnings
from redbroker.streams.lookups import list_lookup_warnings

if TYPE_CHECKING:
    from redbroker.streams.topology import Topology


def list_shape_warnings(topology: Topology, application_id: str) -> list[str]:
    """Return a warning, with its fix, for each part of a topology whose results can differ from those of SQL."""
    topology.subtopologies()  # this adds the copies, and sets the delays of internal topics
    warnings = _list_cycle_warnings(topology, application_id)
    warnings += list_lookup_warnings(topology)
    warnings += list_order_warnings(topology)
    warnings += list_window_join_warnings(topology.nodes)
    return warnings


def _list_cycle_warnings(topology: Topology, application_id: str) -> list[str]:
    """Return one warning if stored state keeps the app from cutting its cycles of internal topics."""
    topics = topology.uncertain()
    if not topics:
        return []
    joins = topology._list_uncut_joins()
    return [
        f"In a replay, records of {', '.join(topics)} can be processed after later ones, so results can differ. The"
        f" stored state keeps the join or merge {', '.join(joins)} in a task that cannot wait for them. Fix:"
        f" `redbroker streams reset {application_id}`."
    ]
