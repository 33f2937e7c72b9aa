"""The `Producer` that users import: that of the core, with all features."""

from redbroker.app.wiring.connection import Connection
from redbroker.client.producer.producer import Producer as CoreProducer


class Producer(CoreProducer):
    """Sends records. One producer per process is the fastest, because records sent together share batches.

    `storage` is a URL such as `redis://localhost:6379` or `kafka://localhost:9092`, or a `Connection` to share.
    Settings are keywords, or a mapping `config` with Kafka's names; a wrong one raises `SettingsError`. Nothing
    connects before `async with`, and the end of the block delivers all records. It raises the error of a failed one,
    unless you have read that. Use it in one event loop.
    `async with` raises `StorageError` if Redis is known to lose data, unless you pass `storage_disposable=True`.

        async with Producer("redis://localhost:6379", {"compression.type": "zstd"}, linger_ms=5) as producer:
            await producer.send("orders", b"1 x tea", key=b"table-4")
    """

    _connection_class = Connection
