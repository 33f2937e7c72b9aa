"""Web requests of `bench.shop` with `outbox.add`, in turns with requests that have a plain insert in its place."""

import asyncio
import gc
import io
import statistics
import time
from importlib import import_module
from typing import Any

from bench.clients import run
from bench.shop.topics import Cart

TURNS = 20
REQUESTS = 30


async def call_asgi(web: Any, body: bytes) -> None:
    """Make `REQUESTS` requests, as a server would pass them on."""

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": body}

    async def send(message: dict[str, Any]) -> None:
        assert message.get("status", 200) == 200

    headers = [(b"content-type", b"application/json")]
    for _ in range(REQUESTS):
        scope = {"type": "http", "method": "POST", "path": "/orders", "query_string": b"", "headers": headers}
        await web(scope, receive, send)


def call_wsgi(web: Any, body: bytes) -> None:
    """Make `REQUESTS` requests, as a server would pass them on."""
    for _ in range(REQUESTS):
        request = {"REQUEST_METHOD": "POST", "PATH_INFO": "/orders", "CONTENT_LENGTH": len(body)}
        response = web({**request, "wsgi.input": io.BytesIO(body)}, lambda *_: None)
        response.close()
        assert response.status_code == 200


async def measure(library: str) -> dict[str, float]:
    """Return the ratio of the rates, and the additional ms of a request."""
    web = import_module(f"bench.shop.with_{library}").web
    gc.freeze()

    async def measure_ms(*, uses_outbox: bool) -> float:
        body = Cart(cents=1000, uses_outbox=uses_outbox).model_dump_json().encode()
        began_s = time.perf_counter()
        if library == "django":
            await asyncio.to_thread(call_wsgi, web, body)
        else:
            await call_asgi(web, body)
        return (time.perf_counter() - began_s) * 1000 / REQUESTS

    ratios = []
    extras_ms = []
    for _ in range(TURNS):
        plain_ms = await measure_ms(uses_outbox=False)
        outbox_ms = await measure_ms(uses_outbox=True)
        ratios.append(plain_ms / outbox_ms)
        extras_ms.append(outbox_ms - plain_ms)
    return {"ratio": statistics.median(ratios), "extra": statistics.median(extras_ms)}


if __name__ == "__main__":
    run(measure)
