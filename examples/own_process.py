"""Jobs in processes of their own: they use all cores, and a time limit or a cancellation really ends them.

python -m examples.own_process embedded:./data
"""

import asyncio
import re
import sys

from redbroker import Job, JobError, RedBroker, Retry

app = RedBroker(sys.argv[1] if __name__ == "__main__" and sys.argv[1:] else None)
texts = app.queue("texts", concurrency=2, retry=Retry(attempts=1))
ENDLESS = "(a+)+$", "a" * 100 + "!"
"""This search takes years. In a thread, it would also stop all other threads."""


@texts.function(own_process=True, timeout_s=1, result=True)
def search(pattern: str, text: str) -> list[str]:
    return re.findall(pattern, text)


@texts.function(own_process=True, result=True)
def search_patiently(job: Job, pattern: str, text: str) -> list[str]:
    job.report_progress("searching")
    return re.findall(pattern, text)


async def main() -> None:
    async with app:
        slow = await search.send(*ENDLESS)
        fast = await search.send(r"\d+", "7 of 12")
        print(await fast.result())
        try:
            await slow.result()
        except JobError as error:
            print(error)

        job = await search_patiently.send(*ENDLESS)
        while not ((status := await job.status()) and status.progress):  # noqa: ASYNC110 - as a web page asks
            await asyncio.sleep(0.05)
        print(status.progress, "cancelled:", await job.cancel())


if __name__ == "__main__":
    asyncio.run(main())
