"""The `Connection` that users import: that of the core, with all features."""

from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.client.connection import Connection as CoreConnection


class Connection(CoreConnection):
    """A connection to the storage that several clients of a process share.

    `storage` is a URL such as `redis://localhost:6379`, or a `Settings` object. The default URL is
    `REDBROKER_STORAGE_URL`. With `kafka://HOST:PORT`, it connects to workers or to Apache Kafka. Settings of the
    storage belong here, and not to the clients that share the connection:

        async with Connection("redis://localhost:6379", key_prefix="shop") as connection:
            async with Producer(connection) as producer, Consumer("orders", storage=connection) as consumer:
                await producer.send("orders", b"1 x tea")

    The constructor does no I/O, and raises `SettingsError` for a wrong setting. `async with` raises `StorageError` if
    it cannot use Redis, and `KafkaError` if it cannot use the brokers. If the program does not catch these, it ends
    with their message alone. `python -X dev` shows the traceback.

        >>> connection = Connection("embedded:./data", key_prefix="shop")
        >>> connection.settings.key_prefix
        'shop'
    """

    _extensions = EXTENSIONS
