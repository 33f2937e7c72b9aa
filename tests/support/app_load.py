"""An app with metrics in its own process, so that Prometheus can scrape it.

`python -m tests.support.app_load URL FOLDER` sends and processes a record every 20 ms. Every tenth record needs two
attempts. It also runs a job of the queue `mails` every 20 ms. Every tenth job becomes a dead letter. The queue has the
key prefix of workers, so that they report it. The first line of the output is the address of the metrics.
"""

import asyncio
import subprocess
import sys
import tempfile
from pathlib import Path

from prometheus_client import CollectorRegistry, start_http_server
from sqlalchemy import MetaData, create_engine

from redbroker import Context, RedBroker, Retry, outbox_tables

PAUSE_S = 0.02


class AppLoad:
    """`with AppLoad(url) as app:` runs one; `app.http` is host:port of its metrics."""

    def __init__(self, url: str) -> None:
        self._folder = tempfile.TemporaryDirectory()
        words = [sys.executable, "-m", __spec__.name, url, self._folder.name]
        self._process = subprocess.Popen(words, stdout=subprocess.PIPE, text=True, cwd=Path(__file__).parents[2])
        assert self._process.stdout is not None
        self.http = self._process.stdout.readline().strip()

    def __enter__(self) -> AppLoad:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        try:
            self._process.wait(20)
        finally:
            self._process.kill()
            self._process.wait()
            assert self._process.stdout is not None
            self._process.stdout.close()
            self._folder.cleanup()


async def main(url: str, folder: str) -> None:
    """Run until SIGTERM. The database of its outbox is in `folder`."""
    app = RedBroker(url, key_prefix="apps", application_id="shop")
    registry = CollectorRegistry()
    orders = app.topic("orders", key=str, value=int, partitions=2)

    @orders.subscribe(group="billing", parallel_by_key=4, retry=Retry(attempts=3, backoff_s=0.1), dlq="dead")
    async def bill(order: int, ctx: Context) -> None:
        if order % 10 == 0 and ctx.attempt == 1:
            raise ValueError("not yet")

    queues = RedBroker(url)
    mails = queues.queue("mails", value=int, retry=Retry(attempts=2, backoff_s=0.1))

    @mails.worker
    async def send(mail: int) -> None:
        if mail % 10 == 0:
            raise ValueError("no such address")

    @queues.queue("exports").function(result=True, max_running=2)
    async def export() -> str:
        return "export.pdf"

    app.queue("reports").function(name="report", every="1s")(lambda: None)
    app.stream("orders").group_by_key().count(store="orders-by-customer").to("totals")
    database = create_engine(f"sqlite:///{folder}/shop.db")
    tables = MetaData()
    outbox_tables(tables)
    tables.create_all(database)
    app.outbox(database, poll="1s")
    app.metrics(registry)
    server, _ = start_http_server(0, "127.0.0.1", registry)
    print(f"127.0.0.1:{server.server_port}", flush=True)
    async with app, queues:
        await export.send()
        number = 0
        while True:
            await orders.send(number, key=str(number % 7))
            await mails.send(number)
            number += 1
            await asyncio.sleep(PAUSE_S)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
