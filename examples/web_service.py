"""A FastAPI service with a RedBroker app. Both start and stop together. Starlette supports the same `lifespan`.

uvicorn examples.web_service:web            # needs `pip install fastapi`, and Redis or Valkey at localhost:6379
"""

from typing import Any

from fastapi import FastAPI, Response
from pydantic import BaseModel

from redbroker import RedBroker


class Click(BaseModel):
    """FastAPI validates it as the body of a request, and the topic as the value of a record."""

    page: str
    ms: int = 0


app = RedBroker("redis://localhost:6379")  # redis-server --appendonly yes
clicks = app.topic("clicks", key=str, value=Click, partitions=4)
seen: dict[str, int] = {}
web = FastAPI(lifespan=app.lifespan)


@clicks.subscribe(group="counter")
async def count(click: Click) -> None:
    """Count the clicks. This can run in the web server's process or in another one."""
    seen[click.page] = seen.get(click.page, 0) + 1


@web.post("/clicks", status_code=202)
async def click(click: Click) -> dict[str, int]:
    """Send a record, and respond when it is stored."""
    sent = await clicks.send(click, key=click.page)
    return {"partition": sent.partition, "offset": sent.offset}


@web.get("/health")
async def health(response: Response) -> dict[str, Any]:
    """For health checks: responds with 503 if a handler hangs or has failed."""
    found = app.health()
    response.status_code = 200 if found["healthy"] else 503
    return found
