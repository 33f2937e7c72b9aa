"""The outboxes in which an event can wait that a trace cannot find: it is still in the database of its service."""

from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.reports import catalog
from redbroker.admin.reports.problems.waiting_work import describe_unsent_events
from redbroker.base.errors import KafkaError
from redbroker.engine.reports.service_reports import OUTBOX_STUCK_S

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.services import OutboxRow, ServiceMap


class WaitingOutbox(NamedTuple):
    """An outbox whose events do not simply pass through."""

    service: str
    outbox: OutboxRow

    @property
    def sentence(self) -> str:
        """What it means for a trace."""
        if self.outbox["outage_s"]:
            return f"The outbox of service {self.service} cannot use its database. A trace cannot find unsent events."
        return (
            f"The outbox of service {self.service} has {describe_unsent_events(self.outbox)}. A trace cannot find them."
        )


async def load_waiting_outboxes(cluster: Cluster) -> list[WaitingOutbox]:
    """Return the outboxes that are behind, as far as the caller may see them. After an error, there are none."""
    try:
        return find_waiting_outboxes(await cluster.load_report(catalog.ALL_SERVICES))
    except KafkaError:  # the search reports such a fault itself
        return []


def find_waiting_outboxes(service_map: ServiceMap) -> list[WaitingOutbox]:
    """Return the outboxes that are behind, also by seconds: the event that a person looks for is often that new."""
    return [
        WaitingOutbox(service["name"], outbox)
        for service in service_map["services"]
        for outbox in service["outboxes"]
        if outbox["outage_s"] or outbox["failed"] or outbox["oldest_s"] >= OUTBOX_STUCK_S
    ]
