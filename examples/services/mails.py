"""Writes to the customer, with a handler for each type of event.

It has no inbox: if an event is sent to all groups again, the customer gets a second mail.
"""

import logging

from examples.services.shared import Declined, Paid
from redbroker import RedBroker

app = RedBroker(service_name="mails")
mails = app.topic("payments", key=str, value=Paid | Declined).group("mails", dlq="payments.dlq")


@mails.on(Paid)
async def thank(event: Paid) -> None:
    """Confirm the order."""
    logging.info("Thank you for order %d.", event.order)


@mails.on(Declined)
async def ask(event: Declined) -> None:
    """Ask for another card."""
    logging.info("Order %d needs another card.", event.order)
