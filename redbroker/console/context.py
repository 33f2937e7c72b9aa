"""What all pages of the console use."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from redbroker.admin.lookups import get_topic
from redbroker.admin.over_redis import OverRedis
from redbroker.console.access import Permission
from redbroker.console.stores import StoreSizes
from redbroker.console.values import Shown
from redbroker.engine.interface import on_redis
from redbroker.engine.storage_url import storage_name

if TYPE_CHECKING:
    from starlette.requests import Request

    from redbroker.client.connection import Connection
    from redbroker.console.access import Access, Visitor
    from redbroker.console.checkup import Checkup
    from redbroker.console.history import History
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.operations.records.schema_values import SchemaValues
    from redbroker.wire.records import Record


SCHEMAS_S = 2.0
"""How long a page waits for the schema registry."""
LISTED_BYTES = 64 * 1024
"""Larger values are decoded only on their own page."""


@dataclass(frozen=True)
class Console:
    """What all pages use. They find it in `request.app.state.console`."""

    connection: Connection
    access: Access
    history: History
    checkup: Checkup
    schemas: SchemaValues
    stores: StoreSizes = field(default_factory=StoreSizes)

    async def load_schemas(self, records: Iterable[Record]) -> str:
        """Wait a moment for the schemas of the records on a page. Returns why they are not decoded, or ""."""
        return await self.schemas.load(records, SCHEMAS_S)

    def shown(self, record: Record, part: str) -> Shown:
        """How the key or the value looks after that."""
        found = self.schemas.decode(record, part)
        return Shown(getattr(record, part)) if found is None else Shown(found.text, found.format)

    def listed(self, record: Record, part: str) -> bytes | None:
        """The text of the key or the value for a row of a list; the same bytes if they are not decoded."""
        data: bytes | None = getattr(record, part)
        return data if data is None or len(data) > LISTED_BYTES else self.schemas.decode_or_keep(record, part)

    @property
    def engine(self) -> Engine:
        """The engine."""
        return on_redis(self.connection.engine)

    @property
    def cluster(self) -> OverRedis:
        """For reading. Changes need the visitor: `cluster_of`."""
        return OverRedis(self.engine)

    @property
    def storage(self) -> str:
        """The storage URL without its password."""
        return storage_name(self.engine.settings.storage_url)


def console_of(request: Request) -> Console:
    """Return the console that handles a request."""
    console: Console = request.app.state.console
    return console


def visitor_of(request: Request) -> Visitor:
    """Return who sent a request."""
    visitor: Visitor = request.state.visitor
    return visitor


def cluster_of(request: Request) -> OverRedis:
    """Return the cluster for the visitor: changes need their permissions, and the audit log names them."""
    return OverRedis(console_of(request).engine, visitor_of(request))


def from_console(request: Request) -> bool:
    """Return True if a page of the console has opened this one.

    Only then may the URL say what has happened, for example that a topic is deleted. Anyone can send a link to others.
    Browsers send Sec-Fetch-Site only to HTTPS and to this machine, and to others the header Referer.
    """
    site = request.headers.get("sec-fetch-site")
    host = request.headers.get("host")
    return site == "same-origin" if site else urlsplit(request.headers.get("referer", "")).netloc == host


async def topic_of(
    request: Request, permission: Permission = Permission.DESCRIBE_TOPIC, *, change: bool = False
) -> Topic:
    """Return the topic in the path. Raises if the visitor does not have the right, or if the topic does not exist.

    `change`: the console must also allow changes.
    """
    cluster = cluster_of(request)
    visitor = visitor_of(request)
    name = request.path_params["topic"]
    (visitor.require_change if change else visitor.require)(permission, name)
    await cluster.reload_topics()
    return get_topic(cluster, name)
