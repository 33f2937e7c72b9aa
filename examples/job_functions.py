"""A web shop's background work as job functions: arguments, progress, cancelling, and hooks.

python -m examples.job_functions embedded:./data
"""

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Iterator
from datetime import date

from redbroker import Job, JobStatus, RedBroker, Retry

app = RedBroker(sys.argv[1] if __name__ == "__main__" and sys.argv[1:] else None)
work = app.queue("work", concurrency=4, priorities=True)


@app.around_process
async def mail_server() -> AsyncIterator[None]:
    print("connected to the mail server")
    yield
    print("disconnected")


@app.around_job
def report_failures(job: Job) -> Iterator[None]:
    try:
        yield
    except ConnectionError as error:
        print(f"{job.function} failed in attempt {job.attempt}: {error}")
        raise


@work.function(priority="high", retry=Retry(attempts=3, backoff_s=0.1), result=True)
async def welcome(job: Job, address: str, language: str = "en") -> str:
    if job.attempt == 1:
        raise ConnectionError("the mail server is busy")
    return f"welcomed {address} in {language}"


@work.function(priority="low", timeout_s=600, result="1d")
def export_orders(job: Job, since: date, pages: int) -> str:
    for page in range(1, pages + 1):
        job.raise_if_cancelled()
        time.sleep(0.05)
        job.report_progress({"page": page, "of": pages})
    return f"orders-since-{since}.pdf"


@work.function(every="0 3 * * *", tz="Europe/Berlin")
def delete_old_carts() -> None:
    print("deleting old carts")


async def poll(id: str, *, until_end: bool) -> JobStatus:
    """What a web page does with the id: it asks until there is progress, or until the end."""
    while True:
        status = await app.job(id).status()
        if status is None:
            raise LookupError(id)
        if status.has_ended or (status.progress and not until_end):
            return status
        await asyncio.sleep(0.05)


async def main() -> None:
    async with app:
        mail = await welcome.send("ann@example.com", language="de")
        print(await mail.result())

        short = await export_orders.send(date(2026, 1, 1), pages=3)
        status = await poll(short.id, until_end=True)
        print(status.state, status.progress, status.result)

        long = await export_orders.send(date(2016, 1, 1), pages=10_000)
        print((await poll(long.id, until_end=False)).state)
        await app.job(long.id).cancel()
        print((await poll(long.id, until_end=True)).state)


if __name__ == "__main__":
    asyncio.run(main())
