"""A view that sends a job with its transaction."""

from config.broker import outbox
from django.db import connection, transaction
from django.forms import modelform_factory
from django.http import HttpRequest, JsonResponse
from django.urls import path

from orders.jobs import bill
from orders.models import Order

OrderForm = modelform_factory(Order, fields=["email", "country", "cents"])


def buy(request: HttpRequest) -> JsonResponse:
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    with transaction.atomic():
        order = form.save()
        outbox.add(connection, bill, order.pk)
    return JsonResponse({"order": order.pk}, status=201)


urlpatterns = [path("orders", buy)]
