"""What all pages of the console use."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from redbroker.admin.lookups import get_topic
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.console.access import Permission
from redbroker.console.stores import StoreSizes
from redbroker.console.values import DisplayedBytes
from redbroker.engine.interface import require_redis
from redbroker.engine.storage_url import format_storage_name

if TYPE_CHECKING:
    from starlette.requests import Request

    from redbroker.client.connection import Connection
    from redbroker.console.access import Access, ConsoleUser
    from redbroker.console.checkup import Checkup
    from redbroker.console.history import History
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.schemas.admin.schema_values import SchemaValues
    from redbroker.wire.records import Record


SCHEMAS_S = 2.0
"""How long a page waits for the schema registry."""
ROW_DECODE_BYTES_MAX = 64 * 1024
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
        """Wait up to `SCHEMAS_S` for the schemas of the records. Return why some are missing, or an empty string."""
        return await self.schemas.load(records, SCHEMAS_S)

    def decode_for_display(self, record: Record, part: str) -> DisplayedBytes:
        """Return the "key" or "value" of a record for its page, decoded if `load_schemas` has loaded its schema."""
        decoded = self.schemas.decode(record, part)
        if decoded is None:
            return DisplayedBytes(getattr(record, part))
        return DisplayedBytes(decoded.text, decoded.format)

    def decode_for_row(self, record: Record, part: str) -> bytes | None:
        """Return the "key" or "value" of a record for a row of a list.

        It is decoded if it is small and `load_schemas` has loaded its schema. Otherwise, these are the stored bytes.
        """
        data: bytes | None = getattr(record, part)
        if data is None or len(data) > ROW_DECODE_BYTES_MAX:
            return data
        return self.schemas.decode_or_keep(record, part)

    @property
    def engine(self) -> Engine:
        """The engine."""
        return require_redis(self.connection.engine)

    @property
    def cluster(self) -> OverRedis:
        """The cluster without permission checks, only for reading.

        For a change, use `get_cluster(request)`, which checks the permissions of the user and names them in the audit
        log.
        """
        return OverRedis(self.engine, ADMIN_EXTENSIONS)

    @property
    def storage(self) -> str:
        """The storage URL without its password."""
        return format_storage_name(self.engine.settings.storage_url)


def get_console(request: Request) -> Console:
    """Return the console that handles a request."""
    console: Console = request.app.state.console
    return console


def get_user(request: Request) -> ConsoleUser:
    """Return who sent a request."""
    user: ConsoleUser = request.state.user
    return user


def get_cluster(request: Request) -> OverRedis:
    """Return the cluster for the user: changes need their permissions, and the audit log names them."""
    return OverRedis(get_console(request).engine, ADMIN_EXTENSIONS, get_user(request))


def is_from_console(request: Request) -> bool:
    """Return True if the request comes from a link, form or redirect of the console itself.

    Some URL parameters make a page report an outcome, such as that a topic was deleted. Anyone could send a user such a
    link, so pages believe these parameters only if this returns True.

    Browsers send the header Sec-Fetch-Site only over HTTPS or to localhost. Without it, the header Referer decides.
    """
    if site := request.headers.get("sec-fetch-site"):
        return site == "same-origin"
    referer = urlsplit(request.headers.get("referer", ""))
    return referer.netloc == request.headers.get("host")


async def load_topic(
    request: Request, permission: Permission = Permission.DESCRIBE_TOPIC, *, change: bool = False
) -> Topic:
    """Reload the topics, and return the one that the path names.

    Raise if the user lacks the permission on it, or if it does not exist. With `change`, also raise if the console is
    read-only.
    """
    cluster = get_cluster(request)
    user = get_user(request)
    name = request.path_params["topic"]
    if change:
        user.require_change(permission, name)
    else:
        user.require(permission, name)
    await cluster.reload_topics()
    return get_topic(cluster, name)
