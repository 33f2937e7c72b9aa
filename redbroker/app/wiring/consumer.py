"""The `Consumer` that users import: that of the core, with all features."""

from redbroker.app.wiring.connection import Connection
from redbroker.client.consumer.consumer import Consumer as CoreConsumer


class Consumer(CoreConsumer):
    """Reads records of topics, alone or as a member of a consumer group. Poll with `async for` or `getmany`.

    `storage` is a URL, or a `Connection` to share. Settings are keywords, or a mapping `config` with Kafka's names; a
    wrong one raises `SettingsError`. Nothing connects before `async with`.

    A record is finished when you poll again, or leave the block without an error. Automatic commits contain only
    finished records, so a crash may repeat records and never skips one. Everything it can do:

        async with Consumer(storage="redis://localhost:6379", group_id="g") as consumer:
            consumer.subscribe(["orders"])  # or pattern="orders-.*", listener=RebalanceListener()
            records = await consumer.getmany(500, timeout_ms=5_000)
            records = await consumer.getchunk(timeout_ms=5_000)  # of one partition
            await consumer.commit()  # or commit_nowait(); automatic commits are the default
            first, *_ = consumer.assignment()
            await consumer.committed(first)  # {first: OffsetAndMetadata(offset=…)}
            consumer.pause(first)  # polls return none of its records …
            consumer.resume(first)  # … until here
            consumer.default_to_beginning(first)  # without a committed offset; for a listener's on_assigned
            consumer.default_to_offset(first, 0)  # the same with any offset
            print(consumer.health().lag_s, consumer.skipped())
            await consumer.unsubscribe()

            consumer.assign([TopicPartition("orders", 0)])  # without the group
            await consumer.seek(TopicPartition("orders", 0), 41)
            await consumer.seek_to_default()  # as auto_offset_reset says
            await consumer.position(TopicPartition("orders", 0))
            await consumer.seek_to_time(1_700_000_000_000)  # ms since 1970; seek_to_beginning(), seek_to_end()
            await consumer.beginning_offsets(), await consumer.end_offsets()
            await consumer.offsets_for_times({TopicPartition("orders", 0): 1_700_000_000_000})
            print(consumer.polled_to(TopicPartition("orders", 0)), consumer.at_end(TopicPartition("orders", 0)))

            await consumer.seek(TopicPartition("orders", 0), 0)
            async with Producer("redis://localhost:6379") as producer:
                async for work in consumer.transactions(producer):  # commits results and offsets together
                    work.send("invoices", b"3.50")
                    await work.commit()  # needed before `break`
                    break

    - A new group begins with the oldest stored record. Without a group, it reads only records that are sent later.
    - With automatic commits, a poll raises RuntimeError while another task waits in one.
    - A topic that is created after the consumer has subscribed is read from its start.
    - A damaged batch, or a value that `value_deserializer` rejects, raises CORRUPT_MESSAGE with its offset at each
      read, unless `undecodable="skip"`. After `close`, waiting tasks get a RuntimeError.
    - A member with a `group_instance_id` that was killed waits until its old session has expired. A second member with
      the same id waits, too, and fails after two session timeouts if the first one still runs.
    - On glibc, it keeps freed memory for the next records: up to twice `prefetch_bytes`, and at most 62 MiB.
    """

    _connection_class = Connection
