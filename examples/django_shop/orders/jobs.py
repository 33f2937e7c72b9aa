"""The jobs of this Django app."""

from config.broker import mails
from django.core.mail import send_mail

from orders.models import Order
from redbroker import Retry


@mails.function(retry=Retry(attempts=3, backoff_s=60))
def confirm(order_id: int) -> None:
    order = Order.objects.get(pk=order_id)
    if not order.is_confirmed:  # a job can run twice
        send_mail(f"Order {order.pk}", "Thank you.", None, [order.email])
        Order.objects.filter(pk=order_id).update(is_confirmed=True)


@mails.function(every="*/15 * * * *")
def confirm_forgotten() -> None:
    for order_id in Order.objects.filter(is_confirmed=False).values_list("pk", flat=True):
        confirm.options(unique=f"confirm-{order_id}").blocking.send(order_id)
