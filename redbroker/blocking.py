"""The SDK's clients without async: `from redbroker.blocking import Producer, Consumer, Admin`."""

from collections.abc import Mapping
from typing import Any, Unpack

from redbroker.admin.client import Admin as AsyncAdmin
from redbroker.client.blocking import Consumer as Consumer
from redbroker.client.blocking import Producer as Producer
from redbroker.client.blocking import from_async
from redbroker.client.blocking_client import Blocking
from redbroker.client.connection import Connection
from redbroker.client.keywords import ConnectionSettings

__all__ = ["Admin", "Consumer", "Producer"]


class Admin(Blocking):
    """Manages topics and groups without async.

    Each method blocks until it is done, and raises `KafkaError` if it fails. It has the arguments and methods of
    `redbroker.Admin`.

        with Admin("redis://localhost:6379") as admin:
            admin.create_topic("orders", partitions=12)
    """

    async_class = AsyncAdmin

    def __init__(
        self,
        storage: str | Connection | None = None,
        config: Mapping[str, Any] | None = None,
        **settings: Unpack[ConnectionSettings],
    ) -> None:
        super().__init__(storage, config, **settings)

    create_topic = from_async(AsyncAdmin.create_topic)
    delete_topic = from_async(AsyncAdmin.delete_topic)
    list_topics = from_async(AsyncAdmin.list_topics)
    describe_topic = from_async(AsyncAdmin.describe_topic)
    add_partitions = from_async(AsyncAdmin.add_partitions)
    configs = from_async(AsyncAdmin.configs)
    alter_configs = from_async(AsyncAdmin.alter_configs)
    trim = from_async(AsyncAdmin.trim)
    list_groups = from_async(AsyncAdmin.list_groups)
    describe_group = from_async(AsyncAdmin.describe_group)
    offsets = from_async(AsyncAdmin.offsets)
    seek = from_async(AsyncAdmin.seek)
    delete_group = from_async(AsyncAdmin.delete_group)
    describe_cluster = from_async(AsyncAdmin.describe_cluster)
