"""What all processes of one run know."""

from dataclasses import dataclass
from pathlib import Path

import sqlalchemy as sa

from tests.support.outbox_chain.plans import Fault

SERVICE_BY_PART = {"writer": "shop", "relay": "shop", "billing": "billing", "mailing": "mailing"}
TABLE_BY_SERVICE = {"shop": "orders", "billing": "invoices", "mailing": "mails"}


@dataclass(frozen=True)
class Setup:
    """The servers, the libraries and the plan of a run.

    folder           gets the logs, and the marks of past faults
    urls             the database of each service, without PgBouncer
    library          `sqlalchemy` or `django`
    style            how handlers use the inbox: `is_new`, or `option` for the option of `subscribe`
    polling_service  its relays have the default of `poll`. Those of the other services have None
    faults           those of each part, in their order
    pgbouncer_port   if there is one, the services connect to it
    """

    folder: Path
    storage: str
    urls: dict[str, sa.URL]
    library: str
    style: str
    seed: int
    polling_service: str
    faults: dict[str, list[Fault]]
    pgbouncer_port: int | None = None
