"""A pool of workers that handles many jobs at the same time, but those of one account in order.

python -m examples.worker_pool            # start it several times: the processes share the partitions
"""

import asyncio
from collections import defaultdict

from redbroker import Context, RedBroker

app = RedBroker("redis://localhost:6379")  # redis-server --appendonly yes
jobs = app.topic("jobs", key=str, value=dict, partitions=8)
balances: defaultdict[str, int] = defaultdict(int)


@jobs.subscribe(group="workers", parallel_by_key=32, drain_s=20)
async def work(job: dict[str, int], ctx: Context) -> None:
    """Handle up to 32 jobs at the same time, but only one per account."""
    before = balances[ctx.key]
    await asyncio.sleep(job["ms"] / 1000)  # another job of this account would be lost here
    balances[ctx.key] = before + job["cents"]


if __name__ == "__main__":
    app.run()
