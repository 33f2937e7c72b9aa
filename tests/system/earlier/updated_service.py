"""A service whose text is the same in the last release and today. It has one group for each kind of handler.

    python -m tests.system.earlier.updated_service URL POLICY FILE

One of `BAD_EVERY` orders fails, from the number in FILE on. It prints each call as `GROUP ORDER ok|failed TOPIC`.
"""

import sys
from pathlib import Path
from typing import Any

from redbroker import BatchContext, Context, RedBroker, Retry

CUSTOMERS = 10
BAD_EVERY = 2 * CUSTOMERS
"""So every second order of one customer fails, and the others could pass it."""
POLICIES: dict[str, dict[str, Any]] = {
    "limited": {"retry": Retry(attempts=20, backoff_s=1, backoff_max_s=8), "dlq": "dead"},
    "unlimited": {"retry": Retry(attempts=None, keep_order=True)},
    "none": {},
}
GROUPS: dict[str, dict[str, Any]] = {
    "single": {},
    "single-once": {"exactly_once": True},
    "batch": {"batch": 8},
    "batch-once": {"batch": 8, "exactly_once": True},
}


def list_groups(policy: str) -> list[str]:
    """Return the groups that the last release accepts with a policy. It refuses `batch` with `keep_order`."""
    return [group for group, options in GROUPS.items() if policy != "unlimited" or "batch" not in options]


def subscribe(app: RedBroker, group: str, policy: str, first_bad_path: Path) -> None:
    """Declare a handler that sends the number of each order to the topic with the name of its group."""
    orders = app.topics["orders"]
    invoices = app.topic(group, key=str, value=int, partitions=1)

    def check(order: int, ctx: Context) -> None:
        is_bad = order % BAD_EVERY == 0 and order >= int(first_bad_path.read_text())
        print(group, order, "failed" if is_bad else "ok", ctx.record.topic, flush=True)
        if is_bad:
            raise LookupError("the order has no price")

    async def bill(order: int, ctx: Context) -> int:
        check(order, ctx)
        return order

    async def bill_all(batch: list[int], ctx: BatchContext) -> list[int]:
        for order, record in zip(batch, ctx.records, strict=True):
            check(order, record)
        return batch

    options = GROUPS[group]
    orders.subscribe(group=group, to=invoices, **options, **POLICIES[policy])(bill_all if "batch" in options else bill)


if __name__ == "__main__":
    url, policy, first_bad_file = sys.argv[1:]
    app = RedBroker(url)
    app.topic("orders", key=str, value=int, partitions=2)
    for group in list_groups(policy):
        subscribe(app, group, policy, Path(first_bad_file))
    app.run()
