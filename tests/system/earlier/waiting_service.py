"""A service that the last release can run, too. Every tenth order from FIRST_BAD on fails, and waits for an hour.

python -m tests.system.earlier.waiting_service URL FIRST_BAD GUARANTEE
"""

import sys

from redbroker import RedBroker, Retry

if __name__ == "__main__":
    url, first_bad, guarantee = sys.argv[1:]
    app = RedBroker(url)
    orders = app.topic("orders", key=str, value=int, partitions=1)
    invoices = app.topic("invoices", key=str, value=int, partitions=1)
    retry = Retry(backoff_s="1h", keep_order=True)

    @orders.subscribe(group="billing", retry=retry, dlq="dead", to=invoices, exactly_once=guarantee == "exactly-once")
    async def bill(order: int) -> int:
        if order % 10 == 0 and order >= int(first_bad):
            raise LookupError("the order has no price")
        print(order, flush=True)
        return order

    app.run()
