"""Ships each paid order, with the carrier that the file `carriers.csv` names for its country."""

import csv
import logging
from pathlib import Path

from sqlalchemy import text

from examples.services.shared import Declined, Paid, database
from redbroker import Context, RedBroker, Retry

CARRIERS = Path("carriers.csv").resolve()
if not CARRIERS.exists():
    CARRIERS.write_text("DE,DHL\nFR,La Poste\n")

app = RedBroker(service_name="shipping")
engine = database("parcels", "carrier TEXT")
payments = app.topic("payments", key=str, value=Paid | Declined)
inbox = app.inbox(engine)


def find_carrier(country: str) -> str:
    """Return the carrier of a country. The file is read each time, so a new line needs no restart."""
    with CARRIERS.open(newline="") as file:
        for row in csv.reader(file):
            if len(row) == 2 and row[0] == country:
                return row[1]
    raise LookupError(f"no carrier for {country}: add a line such as {country},UPS to {CARRIERS.name}")


@payments.subscribe(group="shipping", retry=Retry(attempts=3, backoff_s=0.5), dlq="payments.dlq")
def ship(event: Paid | Declined, ctx: Context) -> None:
    """Store the parcel of a paid order, unless this event is repeated."""
    if isinstance(event, Declined):
        return
    carrier = find_carrier(event.country)
    with engine.begin() as db:
        if not inbox.is_new(db, ctx):
            return
        db.execute(text("INSERT INTO parcels VALUES (:order, :carrier)"), {"order": event.order, "carrier": carrier})
    logging.info("Order %d is shipped with %s.", event.order, carrier)
