"""Tests of a view and its job. They need no Redis."""

from config.broker import app
from django.test import TestCase

from orders.models import Invoice


class BuyTest(TestCase):
    """Synchronous jobs see the transaction of the test."""

    def test_an_order_is_billed(self):
        with app.test() as t:
            self.client.post("/orders", {"email": "ann@example.com", "country": "DE", "cents": 1000})
            t.settle()
        assert Invoice.objects.get().cents == 1190

    def test_an_unknown_country_becomes_a_dead_letter(self):
        with app.test() as t:
            self.client.post("/orders", {"email": "bob@example.com", "country": "XX", "cents": 1000})
            t.advance(2 + 4)  # the delays between three attempts
            assert len(t.records("billing.dlq")) == 1
