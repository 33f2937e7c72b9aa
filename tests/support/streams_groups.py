"""Fields of StreamsGroupHeartbeat requests."""

from typing import Any

from redbroker.broker.api.streams_group_heartbeat import API

Topology = API.request.struct("topology")
Subtopology = API.request.struct("topology.subtopologies")
Changelog = API.request.struct("topology.subtopologies.state_changelog_topics")


def joining(*subtopologies: Any, **fields: Any) -> dict[str, Any]:
    """The first heartbeat of member `a` of the group `counts`."""
    return {
        "group_id": "counts",
        "member_id": "a",
        "member_epoch": 0,
        "rebalance_timeout_ms": 60_000,
        "process_id": "p",
        "topology": Topology(0, list(subtopologies)),
        "active_tasks": [],
        "standby_tasks": [],
        "warmup_tasks": [],
        **fields,
    }
