"""The types of services that have stopped, as `redbroker check` finds them."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any, Literal
from uuid import UUID

from redbroker import RedBroker
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports.catalog import DECLARATIONS
from redbroker.app.checking.check import check_app
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine import Engine
from redbroker.settings.config import Settings
from tests.system.stored.apps import until
from tests.system.stored.repairs import create_topics

EXPIRING_KEYS = tuple(
    f"rb:{{meta}}:activity_{part}{suffix}".encode()
    for part in ("declarations", "shapes", "senders")
    for suffix in ("", "_times")
)
"""They would expire while a fixture lies in the repository, so it is loaded without their expiry."""
STORED_NAMES = EXPIRING_KEYS
RESULTS = [
    "reader of receipts, with books: safe",
    "reader of receipts, with till: safe",
    "reader of vouchers, with till: breaks at Voucher.amount",
    "sender of receipts, with books: safe",
    "sender of vouchers, with books: breaks at RenamedVoucher.cents",
]
"""What `read` must return. A service counts as a sender only where it has sent."""


@dataclass
class Line:
    price: Decimal
    unit: Literal["kg", "piece"]


@dataclass
class Sold:
    type: Literal["sold"]
    id: UUID
    at: datetime
    lines: list[Line]
    taxes: dict[str, float]
    note: str | None = None


@dataclass
class Closed:
    type: Literal["closed"]


@dataclass
class Voucher:
    cents: int


@dataclass
class RenamedVoucher:
    amount: int


STORED_TYPES = {"receipts": Sold | Closed, "vouchers": Voucher}
NEW_TYPES = STORED_TYPES | {"vouchers": RenamedVoucher}


def build_service(storage: str, name: str, types: Mapping[str, Any], *, reads: bool) -> RedBroker:
    """Return a service that declares a topic for each type, and perhaps reads it in a group of its name."""
    app = RedBroker(storage, service_name=name)

    async def handle(event: Any) -> None:
        pass

    for topic_name, value_type in types.items():
        topic = app.topic(topic_name, value=value_type)
        if reads:
            topic.subscribe(group=f"{name}-{topic_name}", auto_offset_reset="earliest")(handle)
    return app


async def begin(storage: str, engine: Engine) -> None:
    """Run a sender, and a reader that also sends, until their types are stored."""

    async def is_stored() -> bool:
        report = await OverRedis(engine, ADMIN_EXTENSIONS).load_report(DECLARATIONS, topics=",".join(STORED_TYPES))
        uses = {(row["service"], row["role"], row["topic"]) for row in report["declarations"] if row["shape"]}
        commits = [await engine.offsets.load_entries(f"books-{topic}") for topic in STORED_TYPES]
        return len(uses) == len(RESULTS) and all(commits)

    await create_topics(storage, *STORED_TYPES)
    till = build_service(storage, "till", STORED_TYPES, reads=False)
    books = build_service(storage, "books", STORED_TYPES, reads=True)
    async with till, books:
        await till.send("vouchers", Voucher(cents=1))
        for app in till, books:
            await app.send("receipts", Closed(type="closed"))
        await until(is_stored)


async def read(storage: str) -> list[str]:
    """Check a new reader and a new sender. Call it before any app runs, because that deletes types that are too old."""
    lines = []
    for role in ("reader", "sender"):
        app = build_service(storage, "kiosk", NEW_TYPES, reads=role == "reader")
        for result in await check_app(app._host.declared, "kiosk", Settings(storage_url=storage), 100):
            if result.role == role and result.service:
                places = "".join(f" at {finding.path}" for finding in result.findings)
                lines.append(f"{role} of {result.topic}, with {result.service}: {result.verdict}{places}")
    return sorted(lines)
