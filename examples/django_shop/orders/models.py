"""The model of an order."""

from django.db import models


class Order(models.Model):
    """An order of a customer."""

    email = models.EmailField()
    is_confirmed = models.BooleanField(default=False)
