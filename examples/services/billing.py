"""Bills each order once."""

from sqlalchemy import text

from examples.services.shared import Declined, Paid, Placed, database
from redbroker import Context, RedBroker

app = RedBroker(service_name="billing")
engine = database("invoices", "cents INTEGER")
orders = app.topic("orders", key=str, value=Placed)
payments = app.topic("payments", key=str, value=Paid | Declined)
outbox = app.outbox(engine)
inbox = app.inbox(engine)


@orders.subscribe(group="billing", dlq="orders.dlq")
def bill(event: Placed, ctx: Context) -> None:
    """Store the invoice and the next event, unless this event is repeated."""
    with engine.begin() as db:
        if inbox.is_new(db, ctx):
            db.execute(text("INSERT INTO invoices VALUES (:order, :cents)"), vars(event))
            result = Paid(event.order, event.country) if event.cents < 50_000 else Declined(event.order)
            outbox.add(db, payments, result, key=ctx.key)
