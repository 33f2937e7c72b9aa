"""Visits of a web shop: all clicks of a customer until half an hour passes without one.

python -m examples.shop_sessions            # needs Redis or Valkey at localhost:6379; stop it with Ctrl-C
"""

from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from redbroker import RedBroker, WindowedKey, session


@dataclass
class Click:
    """The value of a record in `clicks`."""

    page: str
    bought_cents: int = 0


Visit = dict[str, Any]


def add(click: Click, visit: Visit) -> Visit:
    """Add a click to a visit."""
    return {"pages": visit["pages"] + 1, "cents": visit["cents"] + click.bought_cents}


def merge(one: Visit, other: Visit) -> Visit:
    """A late click may connect two visits."""
    return {name: one[name] + other[name] for name in one}


app = RedBroker("redis://localhost:6379", application_id="shop-sessions")  # redis-server --appendonly yes
clicks = app.stream("clicks", value=Click, partitions=4)
app.topic("visits", key=WindowedKey, value=dict)

HALF_AN_HOUR = timedelta(minutes=30)
visits = clicks.group_by_key().windowed_by(session(HALF_AN_HOUR, grace=timedelta(minutes=5)), idle=HALF_AN_HOUR)
visits.final().aggregate(lambda: {"pages": 0, "cents": 0}, add, merge=merge).to("visits")

if __name__ == "__main__":
    app.run()
