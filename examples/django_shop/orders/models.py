"""Orders, invoices, and the tables of the outbox."""

from django.db import models

from redbroker import outbox_tables

outbox_tables(__name__)


class Order(models.Model):
    """The view stores an order."""

    email = models.EmailField()
    country = models.CharField(max_length=2)
    cents = models.PositiveIntegerField()


class Invoice(models.Model):
    """A job writes the invoice."""

    order = models.ForeignKey(Order, models.PROTECT)
    cents = models.PositiveIntegerField()
