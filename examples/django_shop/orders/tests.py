"""Tests of a view and its job. They need no Redis."""

from unittest import mock

from config.broker import app
from django.core import mail
from django.test import TestCase

from orders.jobs import confirm
from orders.models import Order


class BuyTest(TestCase):
    """Jobs see the transaction of the test."""

    def setUp(self):
        self.t = self.enterContext(app.test())
        with self.captureOnCommitCallbacks(execute=True):
            self.order = self.client.post("/orders", {"email": "ann@example.com"}).json()["order"]

    def test_the_view_sends_a_job(self):
        assert self.t.jobs(confirm) == [{"order_id": self.order}]
        assert not mail.outbox

    def test_the_job_confirms_the_order(self):
        self.t.settle()
        assert Order.objects.get().is_confirmed
        assert [each.to for each in mail.outbox] == [["ann@example.com"]]

    def test_a_failed_mail_is_sent_a_minute_later(self):
        with mock.patch("orders.jobs.send_mail", side_effect=ConnectionError):
            self.t.settle()
        assert len(self.t.failures) == 1
        self.t.advance(60)
        assert len(mail.outbox) == 1

    def test_an_order_whose_job_was_not_sent_is_confirmed_later(self):
        Order.objects.create(email="ben@example.com")
        self.t.advance(15 * 60)
        assert len(mail.outbox) == 2
