"""A group with retry topics, beside topics whose names only look like retry topics."""

from redbroker import Admin, Connection, Producer
from redbroker.engine.groups.offsets import Commit

LAGS = {"orders": 3, "orders.billing.retry-1": 2, "orders.billing.retry-2": 0, "uploads.retry-1": 1}
"""The lag of the group `billing` in each topic that it reads."""
TOPICS = (*LAGS, "orders.deleted.retry-1")


async def fill_retry_topics(connection: Connection) -> None:
    """Create `TOPICS` with one partition each, and the group `billing` with `LAGS`."""
    async with Admin(connection) as admin, Producer(connection) as producer:
        for topic in TOPICS:
            await admin.create_topic(topic, 1)
        for topic, lag in LAGS.items():
            for _ in range(lag):
                await producer.send(topic, b"x")
    await connection.engine.offsets.commit("billing", [Commit(topic, 0, 0) for topic in LAGS])
