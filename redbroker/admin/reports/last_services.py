"""Finds the services that have used a group."""

from typing import TYPE_CHECKING

from redbroker.engine.rules.assigned_group import AssignedGroup
from redbroker.engine.rules.consumer_group import ConsumerGroup

if TYPE_CHECKING:
    from redbroker.engine.rules.group import Group


def find_last_services(group: Group) -> dict[str, str]:
    """Return by topic the service that a group has last had there, also if its members are dead."""
    services: dict[str, str] = {}
    if isinstance(group, AssignedGroup):
        for member in group.members.values():
            if member.label is not None:
                services |= dict.fromkeys(group.subscribed_names(member), member.label.service)
    if isinstance(group, ConsumerGroup):
        services |= {topic: service for topic, (service, _) in group.handlers.items()}
    return services
