"""The batches of a transaction, after a failover."""

import pytest

from redbroker import Connection, Producer
from redbroker.base.errors import KafkaError
from tests.client.producer.test_transactions import committed
from tests.support.reading import orders
from tests.support.servers import Server
from tests.support.transactions import Snapshot


@pytest.mark.virtual_time
async def test_a_transaction_fails_if_the_log_has_lost_one_of_its_batches(
    valkey: Server, connection: Connection
) -> None:
    await orders(connection, partitions=1)
    async with Producer(connection, transactional_id="shop") as producer:
        with pytest.raises(KafkaError, match="SEQUENCE"):
            async with producer.transaction() as transaction:
                await transaction.send("orders", b"first")
                snapshot = Snapshot(valkey, "rb:{orders:0}:*")
                await transaction.send("orders", b"lost")
                snapshot.restore()
                await transaction.send("orders", b"after the gap")
        async with producer.transaction() as transaction:
            await transaction.send("orders", b"next")
    assert await committed(connection, "orders") == [b"next"]
