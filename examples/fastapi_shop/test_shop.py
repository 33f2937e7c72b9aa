# test_shop.py
"""Follows an order from the request to the mail."""

from unittest.mock import patch

from fastapi.testclient import TestClient
from models import Base, Invoice, Session, engine
from shop import app
from web import api


def test_an_order_is_billed_and_mailed():
    Base.metadata.create_all(engine)
    with patch("httpx.post") as post, app.test() as t:
        TestClient(api).post("/orders", json={"customer": "ann", "cents": 1000, "country": "DE"})
        t.settle()  # sends the events of the outbox, and waits for the handlers
    with Session() as db:
        assert db.query(Invoice).one().cents == 1190
    assert post.call_args.kwargs["json"] == {"to": "ann", "text": "Please pay 1190 cents."}
