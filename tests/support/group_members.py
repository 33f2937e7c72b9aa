"""A member of a consumer group in its own process, so that a test can kill it: `Member`.

    python -m tests.support.group_members confluent-kafka '{"bootstrap": …, "group": …, "topic": …}'

The process writes JSON lines to its standard output, each with the time `at` (seconds since 1970):

    {"assigned": [partitions]}                 after each change of the assignment
    {"record": [partition, offset, number]}    for each record, before its offset is committed
    {"committed": true}                        after a commit of all records above
    {"committed": {partition: offset}}         after a commit of some of them
    {"rejected": error}                        after a commit that failed
    {"left": true}                             at the end

It commits synchronously after each batch. Only the app commits in the background. A line on its standard input makes
the member leave the group.
"""

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

STARTED = time.time()
NODE_MEMBER = Path(__file__).with_name("group_member.cjs")


class Member:
    """A running member. `assigned`, `records` and `rejected` contain what it has written so far."""

    def __init__(self, client: str, *, node_modules: Path | None = None, **config: Any) -> None:
        words = ["node", str(NODE_MEMBER)] if client == "kafkajs" else [sys.executable, "-m", __spec__.name, client]
        env = os.environ | ({"NODE_PATH": str(node_modules)} if node_modules else {})
        self.client = client
        self.assigned: list[int] = []
        self.assigned_at = 0.0
        self.assignments = 0
        self.assignment_history: list[tuple[float, list[int]]] = []
        self.records: list[tuple[int, int, int]] = []
        self.times: list[float] = []
        self.rejected: list[str] = []
        self.doubtful: list[int] = []  # numbers of records whose commit was rejected or has an unknown result
        self.left = False
        self._uncommitted: list[tuple[int, int, int]] = []
        self._last_words: list[str] = []
        self.process = subprocess.Popen(
            [*words, json.dumps(config)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd=Path(__file__).parents[2],
            env=env,
        )
        self._listening = threading.Thread(target=self._listen, daemon=True)
        self._listening.start()

    def _listen(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            try:
                message = json.loads(line)
                at = message["at"]
            except ValueError, TypeError, KeyError:
                self._last_words = [*self._last_words[-30:], line]
                continue
            if "record" in message:
                self.times.append(at)
                partition, offset, number = message["record"]
                self.records.append((partition, offset, number))
                self._uncommitted.append((partition, offset, number))
            elif "assigned" in message:
                self.assigned = message["assigned"]
                self.assigned_at = at
                self.assignments += 1
                self.assignment_history.append((at, self.assigned))
            elif "committed" in message:
                ends = message["committed"]
                self._uncommitted = [
                    one for one in self._uncommitted if ends is not True and one[1] >= ends.get(str(one[0]), 0)
                ]
            elif "rejected" in message:
                self.rejected.append(message["rejected"])
                self._give_up()
            elif "left" in message:
                self.left = True
                self.assigned = []

    def _give_up(self) -> None:
        self.doubtful += [number for _, _, number in self._uncommitted]
        self._uncommitted.clear()

    def leave(self, timeout_s: float = 20) -> None:
        """Stop the member, and wait until it has left the group."""
        if self.process.poll() is None:
            assert self.process.stdin
            self.process.stdin.write("leave\n")
            self.process.stdin.flush()
        self.process.wait(timeout_s)
        self._listening.join(5)
        assert self.left, f"{self.client} did not leave well:\n" + "".join(self._last_words)

    def kill(self) -> None:
        """Kill the process, so that the member cannot leave."""
        self.process.kill()
        self.process.wait()
        self._listening.join(5)
        self._give_up()
        self.assigned = []

    def close(self) -> None:
        """Kill the process if it is still running."""
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe:
                pipe.close()

    def __repr__(self) -> str:
        words = "".join(self._last_words)
        return f"<{self.client} {self.assigned} {len(self.records)} records {self.rejected} {words}>"


# --- inside the process -------------------------------------------------------------------------------------------


def write(**what: Any) -> None:
    """Write one line to the process that started this one."""
    sys.stdout.write(json.dumps({**what, "at": time.time()}) + "\n")
    sys.stdout.flush()


class AssignmentWriter:
    """Writes the assignment after each change."""

    def __init__(self) -> None:
        self.last: list[int] | None = None

    def update(self, partitions: Sequence[int]) -> None:
        """Set the current partitions."""
        now = sorted(partitions)
        if now != self.last:
            self.last = now
            write(assigned=now)


def leave_event() -> threading.Event:
    """Return an event that is set if a line arrives or the standard input is closed."""
    leaving = threading.Event()

    def listen() -> None:
        sys.stdin.readline()
        leaving.set()

    threading.Thread(target=listen, daemon=True).start()
    return leaving


def confluent(config: dict[str, Any], leaving: threading.Event) -> None:
    """librdkafka."""
    from confluent_kafka import Consumer, KafkaException, TopicPartition

    consumer = Consumer(
        {
            "bootstrap.servers": config["bootstrap"],
            "group.id": config["group"],
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
            "log_level": 0,
            **(
                {"group.protocol": "consumer"}
                if config.get("protocol") == "consumer"
                else {
                    "partition.assignment.strategy": config.get("strategy", "range"),
                    "session.timeout.ms": config["session_timeout_ms"],
                    "heartbeat.interval.ms": config["heartbeat_ms"],
                }
            ),
            **({"group.instance.id": config["instance"]} if config.get("instance") else {}),
        }
    )
    consumer.subscribe([config["topic"]])
    assignment = AssignmentWriter()
    while not leaving.is_set():
        messages = [one for one in consumer.consume(200, timeout=0.05) if one.error() is None]
        assignment.update([one.partition for one in consumer.assignment()])
        for one in messages:
            write(record=[one.partition(), one.offset(), int(one.value())])
        if messages:
            try:
                ends = {one.partition(): one.offset() + 1 for one in messages}
                offsets = [TopicPartition(config["topic"], index, offset) for index, offset in ends.items()]
                consumer.commit(offsets=offsets, asynchronous=False)
                write(committed=True)
            except KafkaException as error:
                write(rejected=error.args[0].name())
    consumer.close()


async def aiokafka_member(config: dict[str, Any], leaving: threading.Event) -> None:
    """aiokafka."""
    from aiokafka import AIOKafkaConsumer
    from aiokafka.errors import IllegalStateError, KafkaError

    consumer = AIOKafkaConsumer(
        config["topic"],
        bootstrap_servers=config["bootstrap"],
        group_id=config["group"],
        enable_auto_commit=False,
        auto_offset_reset="earliest",
        session_timeout_ms=config["session_timeout_ms"],
        heartbeat_interval_ms=config["heartbeat_ms"],
        metadata_max_age_ms=5_000,
    )
    await consumer.start()
    assignment = AssignmentWriter()
    while not leaving.is_set():
        batches = await consumer.getmany(timeout_ms=50, max_records=200)
        assignment.update([one.partition for one in consumer.assignment()])
        for records in batches.values():
            for one in records:
                write(record=[one.partition, one.offset, int(one.value)])
        if batches:
            try:
                await consumer.commit({partition: records[-1].offset + 1 for partition, records in batches.items()})
                write(committed=True)
            except (KafkaError, IllegalStateError) as error:
                write(rejected=type(error).__name__)
    with contextlib.suppress(asyncio.CancelledError):  # raised by its fetcher after the member has left
        await consumer.stop()


def kafka_python(config: dict[str, Any], leaving: threading.Event) -> None:
    """kafka-python."""
    from kafka import KafkaConsumer, OffsetAndMetadata
    from kafka.errors import KafkaError

    consumer = KafkaConsumer(
        config["topic"],
        bootstrap_servers=config["bootstrap"].split(","),
        group_id=config["group"],
        enable_auto_commit=False,
        auto_offset_reset="earliest",
        session_timeout_ms=config["session_timeout_ms"],
        heartbeat_interval_ms=config["heartbeat_ms"],
    )
    consumer.partitions_for_topic(config["topic"])  # see docs/reference/details/groups.md
    assignment = AssignmentWriter()
    while not leaving.is_set():
        batches = consumer.poll(timeout_ms=50, max_records=200)
        assignment.update([one.partition for one in consumer.assignment()])
        for records in batches.values():
            for one in records:
                write(record=[one.partition, one.offset, int(one.value)])
        if batches:
            try:
                consumer.commit(
                    {
                        partition: OffsetAndMetadata(records[-1].offset + 1, "", -1)
                        for partition, records in batches.items()
                    }
                )
                write(committed=True)
            except KafkaError as error:
                write(rejected=type(error).__name__)
    consumer.close()


async def sdk(config: dict[str, Any], leaving: threading.Event) -> None:
    """RedBroker's SDK."""
    from redbroker import Consumer
    from redbroker.base.errors import KafkaError

    assignment = AssignmentWriter()
    async with Consumer(
        config["topic"],
        storage=config["storage"],
        group_id=config["group"],
        enable_auto_commit=False,
        auto_offset_reset="earliest",
        group_consumer_session_timeout_ms=config["session_timeout_ms"],
        group_consumer_heartbeat_interval_ms=config["heartbeat_ms"],
        **({"group_instance_id": config["instance"]} if config.get("instance") else {}),
    ) as consumer:
        while not leaving.is_set():
            records = await consumer.getmany(200, timeout_ms=50)
            assignment.update([one.partition for one in consumer.assignment()])
            for one in records:
                write(record=[one.partition, one.offset, int(one.value)])
            if records:
                try:
                    await consumer.commit()
                    write(committed=True)
                except KafkaError as error:
                    write(rejected=error.code.name)


async def sdk_app(config: dict[str, Any], leaving: threading.Event) -> None:
    """An app of the SDK, with parallel handlers and periodic commits."""
    from redbroker.app.app import RedBroker
    from redbroker.app.calls.context import Context
    from redbroker.base.errors import KafkaError
    from redbroker.base.types import TopicPartition
    from redbroker.client.types import OffsetAndMetadata
    from tests.support.apps import instance_of

    app = RedBroker(
        config["storage"],
        group_consumer_session_timeout_ms=config["session_timeout_ms"],
        group_consumer_heartbeat_interval_ms=config["heartbeat_ms"],
    )

    @app.topic(config["topic"], value=int).subscribe(group=config["group"], parallel_by_key=8)
    async def handle(number: int, ctx: Context) -> None:
        await asyncio.sleep(config.get("handler_s", 0.002))
        write(record=[ctx.record.partition, ctx.record.offset, number])

    assignment = AssignmentWriter()
    async with app:
        [running] = instance_of(app).handlers
        commit = running.consumer.commit

        async def commit_and_write(offsets: dict[TopicPartition, OffsetAndMetadata], **how: Any) -> None:
            try:
                await commit(offsets, **how)
            except KafkaError as error:
                write(rejected=error.code.name)
                raise
            write(committed={place.partition: what.offset for place, what in offsets.items()})

        running.consumer.commit = commit_and_write  # type: ignore[method-assign,assignment]
        while not leaving.is_set():
            assignment.update([one.partition for one in running.consumer.assignment()])
            if instance_of(app).failure is not None:
                raise instance_of(app).failure
            await asyncio.sleep(0.02)


def main() -> None:
    """Run the member that the command line selects."""
    client = sys.argv[1]
    config = json.loads(sys.argv[2])
    leaving = leave_event()
    if client == "aiokafka":
        asyncio.run(aiokafka_member(config, leaving))
    elif client == "sdk":
        asyncio.run(sdk(config, leaving))
    elif client == "sdk-app":
        asyncio.run(sdk_app(config, leaving))
    elif client == "kafka-python":
        kafka_python(config, leaving)
    else:
        confluent(config, leaving)
    write(left=True)


if __name__ == "__main__":
    main()
