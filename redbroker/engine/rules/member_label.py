"""The label with which a member of the SDK says which service, process and handler it is.

A member sends it once, when it joins, and the group stores it. No assignment depends on it. It is not the
client id, which selects quotas, and not the member id, which has at most 36 characters in a share group.
"""

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

NAME_CHARACTERS_MAX = 200
DATE = re.compile(r"20[0-9]{2}(0[1-9]|1[0-2])[0-3][0-9]")
UUID = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}")
HEX_TOKEN = re.compile(r"(?=.*[0-9])(?=.*[a-f])[0-9a-f]{8,}")
POD_SUFFIX = re.compile(r"-[bcdfghj-np-tv-xz24-9]{8,10}-[bcdfghj-np-tv-xz24-9]{5}(?![a-z0-9])")
"""Kubernetes ends the name of a Deployment's pod with two random words. They have no vowels."""


class MemberLabel(NamedTuple):
    """What a member says about itself. The group does not check that it is true."""

    service: str
    host: str
    pid: int
    handler: str

    @property
    def process(self) -> str:
        """The process as `host:pid`, as in the reports of running jobs."""
        return f"{self.host}:{self.pid}"


def build_label(service: str, host: str, pid: int, handler: str) -> MemberLabel:
    """Return a label that can be sent and stored. Long names are shortened: a name is no reason to reject a member."""
    return MemberLabel(shorten_name(service), shorten_name(host), pid, shorten_name(handler))


def shorten_name(name: str) -> str:
    """Return the name within `NAME_CHARACTERS_MAX`, with `?` for what UTF-8 cannot encode."""
    if len(name) > NAME_CHARACTERS_MAX:
        name = name[: NAME_CHARACTERS_MAX - 1] + "…"
    return name.encode(errors="replace").decode()


def is_generated(group: str, *, pid: int) -> bool:
    """Return whether the name of a group is made for one process: it has a UUID, a token, a pod's suffix or the pid.

    Such a group owes nothing, so a wrong True loses work. A number, a date or a version may be a person's choice.
    """
    name = group.lower()
    words = re.findall(r"[a-z0-9]+", name)
    has_pid = pid >= 100 and str(pid) in words  # a smaller one, as in a container, may as well be a version
    has_token = any(HEX_TOKEN.fullmatch(word) and not DATE.search(word) for word in words)
    return has_pid or has_token or bool(UUID.search(name) or POD_SUFFIX.search(name))


def label_to_json(label: MemberLabel, member_id: str) -> list[Any]:
    """Return the value to store for the label of this member."""
    return [member_id, label.service, label.host, label.pid, label.handler]


def label_from_json(stored: Sequence[Any], member_id: str) -> MemberLabel | None:
    """Return the label that `label_to_json` has stored, or None if it is that of another member.

    A version that knows no labels keeps them as unknown fields, also when another process replaces a static member.
    """
    owner_id, service, host, pid, handler, *_ = stored  # a later version may append items
    if owner_id != member_id:
        return None
    return MemberLabel(service, host, pid, handler)
