"""The shop with Django and psycopg, and the database settings of docs/guides/django.md."""

import os
from urllib.parse import urlsplit

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import close_old_connections, connection, models, transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path

from bench.shop.topics import Cart, Event, app, invoices, orders, unhandled_orders
from redbroker import Context

INSERT_SEEN = "INSERT INTO seen VALUES (%s) ON CONFLICT DO NOTHING"
INSERT_WAITING = "INSERT INTO waiting (body) VALUES (%s)"

url = urlsplit(os.environ["DATABASE_URL"])
database = {
    "ENGINE": "django.db.backends.postgresql",
    "HOST": url.hostname,
    "PORT": url.port,
    "USER": url.username,
    "NAME": url.path.removeprefix("/"),
    "CONN_MAX_AGE": 60,
    "CONN_HEALTH_CHECKS": True,
}
settings.configure(DATABASES={"default": database}, ROOT_URLCONF=__name__)
web = get_wsgi_application()
outbox = app.outbox("default")
inbox = app.inbox("default")


class Order(models.Model):
    """What a request stores."""

    cents = models.IntegerField()

    class Meta:
        """Uses the table of `models.py`."""

        app_label = "shop"
        db_table = "orders"


class Invoice(models.Model):
    """What the handler stores."""

    order_id = models.IntegerField()

    class Meta:
        """Uses the table of `models.py`."""

        app_label = "shop"
        db_table = "invoices"


@orders.subscribe(group="billing", inbox=inbox)
def bill(event: Event, ctx: Context) -> None:
    """Store an invoice."""
    Invoice.objects.create(order_id=event.order_id)
    invoices.blocking.send(event, key=ctx.key)


def bill_without_broker(order_ids: range) -> None:
    """Run the inserts of `bill`."""
    for order_id in order_ids:
        close_old_connections()  # leads to a health check, like `pool_pre_ping`
        with transaction.atomic():
            _execute(INSERT_SEEN, order_id)
            Invoice.objects.create(order_id=order_id)
            _execute(INSERT_WAITING, Event(order_id=order_id).model_dump_json())


def place_order(request: HttpRequest) -> JsonResponse:
    """Store an order and its event."""
    cart = Cart.model_validate_json(request.body)
    with transaction.atomic():
        order = Order.objects.create(cents=cart.cents)
        event = Event(order_id=order.id)
        if cart.uses_outbox:
            outbox.add(connection, unhandled_orders, event, key=str(order.id))
        else:
            _execute(INSERT_WAITING, event.model_dump_json())
    return JsonResponse({"id": event.order_id})


def _execute(sql: str, argument: object) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql, [argument])


urlpatterns = [path("orders", place_order)]
