"""Reports: what commands show of topics, groups, queues and transactions, as JSON values.

A command with the password of Redis builds a report itself. A command with a Kafka login asks a worker for it (the API
Report). Both run the same function, so the output is the same.

    catalog.py     the name and the type of each report: `await cluster.load_report(catalog.GROUP_LAG, "billing")`
    index.py       the function that builds each report
    extensions.py  what reports need of features
    the others     these functions, and the types of their rows

Commands and workers of different versions exchange reports, so their names and JSON keys must stay as they are.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from redbroker.security.permissions import Permission

PartitionRange = tuple[int, int, int]
"""A partition, the first offset of a range in it, and the offset after the last one."""


def allow_all(*_: object) -> bool:
    """Return True. This is the permission check for a reader who may see everything."""
    return True


class ReportRequest(NamedTuple):
    """A request for a report: what it is about, and what the user who asks for it (its "reader") may see.

    With the defaults, that user may see everything.
    """

    name: str = ""
    """The topic, group, queue or transactional id. It is empty for a report about all of them."""
    ranges: Sequence[PartitionRange] = ()
    sees_topic: Callable[[str], bool] = allow_all
    sees_group: Callable[[str], bool] = allow_all
    sees_transaction: Callable[[str], bool] = allow_all
    listener: str | None = None
    """The listener whose addresses of the workers the report shows."""
    redact_error: Callable[[str], str] = str
    """Return the message of an error without what the reader may not know, such as the addresses of Redis."""
    allows: Callable[[Permission, str], bool] = allow_all
    options: Mapping[str, str] = {}
    """Further arguments of some reports, for example to select a page of a list."""
