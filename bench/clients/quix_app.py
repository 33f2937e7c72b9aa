"""The same applications with Quix Streams. It runs in the environment of `bench.libraries`."""

import json
import sys
import tempfile
from typing import Any

from quixstreams import Application

from bench.clients.orders import WINDOW_MS


def serve(bootstrap: str, job: str, **_: Any) -> None:
    """Run until SIGTERM."""
    with tempfile.TemporaryDirectory() as folder:
        app = Application(
            bootstrap,
            consumer_group="bench",
            auto_offset_reset="earliest",
            processing_guarantee="exactly-once",
            state_dir=folder,
            loglevel="WARNING",
        )
        orders = app.dataframe(app.topic("orders", value_deserializer="json"))
        if job == "map":
            results = orders.apply(lambda order: {"user": order["user"], "cents": order["amount"] * 100})
        elif job == "count":
            results = orders.apply(count, stateful=True)
        else:
            results = orders.tumbling_window(WINDOW_MS).count().final(closing_strategy="partition")
            results = results.apply(lambda window: window["value"])
        results.to_topic(app.topic("results", value_serializer="json"))
        app.run()


def count(order: dict[str, Any], state: Any) -> int:
    """The number of orders of a user."""
    number: int = state.get("count", 0) + 1
    state.set("count", number)
    return number


if __name__ == "__main__":
    serve(**json.loads(sys.argv[1]))
