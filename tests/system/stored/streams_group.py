"""A streams group (KIP-1071) with a static member that is away. No client in Python has its protocol."""

import socket
import struct
from importlib import import_module
from typing import Any

GROUP = "counts"
MEMBER = {"group_id": GROUP, "instance_id": "pod-0"}


def ask(address: str, module: str, **fields: Any) -> Any:
    """Send a request in version 1, and return the response."""
    from tests.support.worker import request_frame, response_of

    api = import_module(f"redbroker.broker.api.{module}").API
    host, port = address.split(":")
    frame = request_frame(api, 1, 0, **fields)
    with socket.create_connection((host, int(port)), 30) as link, link.makefile("rb") as replies:
        link.sendall(struct.pack(">i", len(frame)) + frame)
        return response_of(api, 1, replies.read(*struct.unpack(">i", replies.read(4)))[4:])


def join(address: str, member_id: str) -> Any:
    from tests.support.streams_groups import Changelog, Subtopology, joining

    count = Subtopology("0", ["orders"], state_changelog_topics=[Changelog("counts-changelog")])
    return ask(address, "streams_group_heartbeat", **joining(count, member_id=member_id, **MEMBER))


def fill(address: str) -> None:
    """The member gets all tasks, and leaves temporarily."""
    response = join(address, "before")
    while not response.active_tasks:
        assert not response.error_code
        beat = {"member_id": "before", "member_epoch": response.member_epoch}
        response = ask(address, "streams_group_heartbeat", **MEMBER, **beat)
    ask(address, "streams_group_heartbeat", **MEMBER, member_id="before", member_epoch=-2)


def resume(address: str) -> dict[str, Any]:
    """The member returns. Returns the topology and what the member gets; nothing if the release had no such group."""
    [group] = ask(address, "streams_group_describe", group_ids=[GROUP]).groups
    if group.error_code:
        return {}
    [part] = group.topology.subtopologies
    response = join(address, "after")
    return {
        "streams group": {
            "topics": [*part.source_topics, *([each.name, each.partitions] for each in part.state_changelog_topics)],
            "epochs": [group.group_epoch, response.member_epoch],
            "tasks": [[each.subtopology_id, each.partitions] for each in response.active_tasks],
        }
    }
