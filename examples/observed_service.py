"""A service with probes, metrics, and log lines that name their record.

export REDBROKER_STORAGE_URL=embedded:./data
REDBROKER_APP_HTTP=127.0.0.1:8080 python -m examples.observed_service
echo '{"cents": 500}' | redbroker produce orders
curl 127.0.0.1:8080/readyz 127.0.0.1:8080/metrics
"""

import logging

from prometheus_client import Counter

from redbroker import RedBroker

log = logging.getLogger("billing")
billed = Counter("billed_cents", "Sum of all invoices.")  # /metrics has it, too

app = RedBroker()  # REDBROKER_STORAGE_URL
orders = app.topic("orders", value=dict, partitions=1)


@orders.subscribe(group="billing", timeout_s=60, dlq="orders.dlq")
def bill(order: dict[str, int]) -> None:
    """Write an invoice."""
    billed.inc(order["cents"])
    log.info("billed %d cents", order["cents"])


if __name__ == "__main__":
    logging.basicConfig(level="INFO", format="%(topic)s/%(partition)d/%(offset)d #%(attempt)d %(message)s")
    app.run()
