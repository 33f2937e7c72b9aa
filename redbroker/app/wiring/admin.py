"""The `Admin` that users import: that of the core, with all features."""

from redbroker.admin.client import Admin as CoreAdmin
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.connection import Connection


class Admin(CoreAdmin):
    """Manages topics and groups, with the same safety rules as the `redbroker` command and the console.

    `storage` is a URL, or a `Connection` to share. Nothing connects before `async with`; outside of it, methods raise
    RuntimeError. They raise `KafkaError` if they fail, and its `code` is the name in capitals in each description.

    A change that would damage data raises POLICY_VIOLATION, unless you pass `force=True`. What a change does to jobs or
    streams is logged as a warning. All methods:

        async with Admin("redis://localhost:6379") as admin:
            await admin.create_topic("orders", 6, {"retention.ms": "604800000"}, if_not_exists=True)
            await admin.add_partitions("orders", 12)
            await admin.alter_configs("orders", {"retention.bytes": "1000000000"})
            await admin.configs("orders")  # {"retention.bytes": …, "retention.ms": …}
            for partition in (await admin.describe_topic("orders")).partitions:
                print(partition.start, partition.end)
            await admin.erase_key("orders", "ann")
            await admin.trim({TopicPartition("orders", 0): "end"})  # deletes all present records
            await admin.list_topics(), await admin.list_groups(), await admin.describe_cluster()

            await admin.seek("billing", {TopicPartition("orders", 0): "start"})
            await admin.wait_for_group("billing", timeout_s="30m")
            print((await admin.describe_group("billing")).lag_records, await admin.offsets("billing"))
            await admin.delete_group("billing")
            await admin.delete_topic("orders")

    With `kafka://`, results have only the topics, groups and configs that the login may see, and `risks` is empty.
    `force` cannot trim a compacted topic. With "end", a queue keeps its delayed jobs, and a warning says so.
    The offsets of a queue have no `leader_epoch`.
    On Apache Kafka, `nbytes` is -1, `lag_records` counts offsets instead of records, and `workers` are its brokers.
    """

    _connection_class = Connection
    _extensions = ADMIN_EXTENSIONS
