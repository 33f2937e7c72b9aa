"""What commands show of topics, groups, queues and transactions, as JSON values.

A command with the password of Redis makes a report itself. A command with a Kafka login asks a worker for it (the API
Report). It is the same function, so the output is the same. `index.py` lists the reports.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from redbroker.security.permissions import Permission


def everything(*_: object) -> bool:
    """Whether a name is visible to a user with all permissions."""
    return True


class Question(NamedTuple):
    """The topic, group or transactional id of a report, and what it may contain.

    `ranges` are a partition and two offsets each. `listener` has the addresses of the workers. `shown` returns the
    text of an error without what the reader may not know. `options` select a page of a list.
    """

    name: str = ""
    ranges: Sequence[tuple[int, int, int]] = ()
    sees_topic: Callable[[str], bool] = everything
    sees_group: Callable[[str], bool] = everything
    sees_transaction: Callable[[str], bool] = everything
    listener: str | None = None
    shown: Callable[[str], str] = str
    allows: Callable[[Permission, str], bool] = everything
    options: Mapping[str, str] = {}
