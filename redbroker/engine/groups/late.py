"""The modules of classic and consumer groups, which a process that only sends rarely needs.

It imports them if it meets such a group. Workers and other clients call `preload_groups` before they connect.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.base.late_module import LateModule, import_late

__all__ = [
    "classic_group",
    "consumer_group",
    "consumer_protocol",
    "migration",
    "preload_groups",
    "reservation",
    "schema",
]

if TYPE_CHECKING:
    from redbroker.machines import classic_group, consumer_group, migration, reservation
    from redbroker.wire import consumer_protocol, schema
else:
    classic_group = LateModule("redbroker.machines.classic_group")
    consumer_group = LateModule("redbroker.machines.consumer_group")
    migration = LateModule("redbroker.machines.migration")
    reservation = LateModule("redbroker.machines.reservation")
    consumer_protocol = LateModule("redbroker.wire.consumer_protocol")
    schema = LateModule("redbroker.wire.schema")


def preload_groups() -> None:
    """Import all these modules now."""
    import_late("redbroker.machines.migration")  # it imports the other state machines
    import_late("redbroker.wire.consumer_protocol")
