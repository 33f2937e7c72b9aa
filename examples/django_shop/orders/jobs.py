"""The jobs of this Django app."""

from smtplib import SMTPServerDisconnected

from config.broker import billing
from django.core.mail import send_mail
from django.db import transaction

from orders.models import Invoice, Order
from redbroker import Retry

TAX_PERCENT = {"DE": 19, "FR": 20}
MAIL_OUTAGE = (ConnectionError, TimeoutError, SMTPServerDisconnected)


@billing.function(retry=Retry(attempts=3, backoff_s=2, outage_on=MAIL_OUTAGE))
def bill(order_id: int) -> None:
    with transaction.atomic():
        order = Order.objects.select_for_update().get(pk=order_id)
        if order.invoice_set.exists():  # a job can run twice
            return
        cents = order.cents + order.cents * TAX_PERCENT[order.country] // 100
        Invoice.objects.create(order=order, cents=cents)
        send_mail(f"Order {order.pk}", f"Please pay {cents} cents.", None, [order.email])


@billing.function(every="0 6 * * *", tz="Europe/Berlin", retry=Retry(outage_on=MAIL_OUTAGE))
def report() -> None:
    send_mail("Report", f"Invoices so far: {Invoice.objects.count()}", None, ["office@example.com"])
