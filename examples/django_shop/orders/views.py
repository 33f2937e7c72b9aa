"""A view that sends a job."""

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path

from orders.jobs import confirm
from orders.models import Order


@transaction.atomic
def buy(request: HttpRequest) -> JsonResponse:
    order = Order.objects.create(email=request.POST["email"])
    job = confirm.options(unique=f"confirm-{order.pk}").blocking
    transaction.on_commit(lambda: job.send(order.pk), robust=True)
    return JsonResponse({"order": order.pk}, status=201)


urlpatterns = [path("orders", buy)]
