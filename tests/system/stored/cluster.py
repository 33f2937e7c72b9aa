"""Topics, groups, transactions and users, as Kafka's clients write and read them.

Released versions have run this module to write a fixture, and every later one runs it to read and finish that.
"""

import asyncio
import hashlib
import io
import json
import os
import re
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import confluent_kafka.admin as kafka
import fastcrc
from confluent_kafka import (
    Consumer,
    ConsumerGroupTopicPartitions,
    IsolationLevel,
    KafkaError,
    KafkaException,
    Producer,
    TopicCollection,
    TopicPartition,
)

from examples.processes import Process
from redbroker.engine.audit.stored_audit import Part
from redbroker.engine.keys import MetaKeys
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine
from tests.system.stored import streams_group

KEPT_MS = 30 * 365 * 86_400_000
"""By default, offsets and producers would expire while a fixture lies in the repository. They still expire if a later
version reads their time as 0, or in another unit.
"""
SETTINGS = {
    "PRODUCER_ID_EXPIRATION_MS": KEPT_MS,
    "RETENTION_CHECK_MS": 200,
    "COMPACTION_CHECK_MS": 200,
    "COMPACTION_DIRTY_BYTES_MIN": 1,
    "OFFSETS_RETENTION_CHECK_MS": 200,
}
LATER_SETTINGS = {
    "TRANSACTIONAL_ID_EXPIRATION_MS": KEPT_MS,
    "TIER_UPLOAD_MS": 100,
    "RETENTION_BYTES_CHECK_MS": 100,
    "SUPER_USERS": "ANONYMOUS",
}
WAIT_S = 30
YEAR_2020_MS = 1_577_836_800_000
PASSWORD = "correct horse"
TOPICS: dict[str, tuple[int, dict[str, str]]] = {
    "orders": (4, {}),
    **{name: (1, {}) for name in ("0", "g", "x", "meta", "a.b_c-D", "L" * 249, "repeated", "again", "gone")},
    **{f"codec-{name}": (1, {"compression.type": name}) for name in ("gzip", "snappy", "lz4", "zstd", "producer")},
    "appended": (1, {"message.timestamp.type": "LogAppendTime", "max.message.bytes": "2000000"}),
    "compacted": (1, {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}),
    "expired": (1, {"retention.ms": "3600000"}),
}
LATER_TOPICS = {
    "ledger": (2, {}),
    "tiered": (1, {"remote.storage.enable": "true", "local.retention.ms": "1"}),
}
GROUPS = ["0", "g", "x", "meta", "with space", "ünï}{cødé", "{x}", "a}:b", "{", "}", "a:b:0", "rb:{meta}", "new\nline"]
READING = {
    "auto_offset_reset": "earliest",
    "enable_auto_commit": False,
    "enable_partition_eof": True,
    "fetch_wait_max_ms": 10,
}
MEMBERS: dict[str, dict[str, Any]] = {
    "classic": {},
    "7": {"group_instance_id": "one", "session_timeout_ms": 300_000},
    "consumer": {"group_protocol": "consumer"},
}
"""Groups whose members read `orders`, and their settings. Groups whose name is a number have another key."""


@contextmanager
def a_worker(storage: str, bucket: Path, kept_ms: int = KEPT_MS) -> Iterator[Process]:
    """A worker. By default, it deletes nothing that has no time limit of its own."""
    settings = {**SETTINGS, "OFFSETS_RETENTION_MINUTES": kept_ms // 60_000}
    words = ["worker", "--storage", storage]
    settings |= LATER_SETTINGS | {"TIER_URL": f"file://{bucket}"}
    words += ["--listener", "open=plaintext://127.0.0.1:0", "--listener", "login=sasl_plaintext://127.0.0.1:0"]
    settings |= {"GROUP_STREAMS_SESSION_TIMEOUT_MS": 300_000, "GROUP_STREAMS_INITIAL_REBALANCE_DELAY_MS": 0}
    variables = {f"REDBROKER_{name}": str(value) for name, value in settings.items()}
    os.environ.update(variables)  # the first versions of Process have no argument for it
    try:
        process = Process(*words)
    finally:
        for name in variables:
            del os.environ[name]
    try:
        yield process
    finally:
        process.stop()


def client(address: str, **more: Any) -> dict[str, Any]:
    """The settings of a client."""
    return {
        "bootstrap.servers": address,
        "log_level": 0,
        **{name.replace("_", "."): each for name, each in more.items()},
    }


def an_admin(address: str) -> Any:
    """A client that knows the leaders. Otherwise its first request can take seconds."""
    admin = kafka.AdminClient(client(address))
    admin.list_topics(timeout=WAIT_S)
    return admin


def a_node(admin: Any) -> str:
    """The id of the worker."""
    return str(next(iter(admin.list_topics(timeout=WAIT_S).brokers)))


def until(is_true: Callable[[], bool]) -> None:
    """Wait for a condition."""
    deadline = time.monotonic() + 2 * WAIT_S
    while not is_true():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def done(futures: dict[Any, Any]) -> list[Any]:
    """Wait for the results of a request, and return them."""
    return [each.result(WAIT_S) for each in futures.values()]


def send(producer: Producer, topic: str, values: list[Any], partition: int = 0, **more: Any) -> None:
    """Send records, and wait until they are stored."""
    for value in values:
        producer.produce(topic, value, partition=partition, **more)
    assert producer.flush(WAIT_S) == 0


# --- fill -----------------------------------------------------------------------------------------------------------


def fill(worker: Process, storage: str) -> None:
    """Write everything that a cluster can have."""
    address = worker.address
    admin = an_admin(address)
    topics = TOPICS | LATER_TOPICS
    configs = {name: {"retention.ms": "-1"} | each for name, (_, each) in topics.items()}
    done(admin.create_topics([kafka.NewTopic(name, each[0], 1, config=configs[name]) for name, each in topics.items()]))
    fill_logs(address, admin)
    fill_groups(address, admin)
    repeat(address, 7)
    fill_transactions(address)
    fill_security(admin, storage)
    streams_group.fill(address)
    fill_audit(worker, storage)
    asyncio.run(fill_workers(storage))


async def fill_workers(storage: str) -> None:
    """A worker that was stopped, and missing ones. Each later worker on a new port replaces one of them."""
    async with open_engine(Settings(storage_url=storage)) as engine:
        await engine.workers.register("127.0.0.1", 1)
        await engine.workers.deregister()
        missing = MetaKeys(engine.settings.key_prefix).missing
        for port in range(2, 12):
            await engine.storage.call(missing, "HSET", missing, f"127.0.0.1:{port}", YEAR_2020_MS + port)


def fill_logs(address: str, admin: Any) -> None:
    """Records of all kinds, deleted ones, and deleted topics."""
    for codec in ("none", "gzip", "snappy", "lz4", "zstd"):
        producer = Producer(client(address, compression_type=codec, linger_ms=5))
        for number in range(40):
            producer.produce(
                f"codec-{'producer' if codec == 'none' else codec}",
                None if number % 11 == 0 else b"" if number % 13 == 0 else b"value " * number,
                None if number % 7 == 0 else b"key %d" % (number % 10),
                headers=[("h", b"1"), ("h", b"2"), ("null", None), ("ü", b"\0\xff")] if number % 3 == 0 else None,
                timestamp=YEAR_2020_MS + number * 1000,
            )
        assert producer.flush(WAIT_S) == 0
    producer = Producer(client(address, linger_ms=5, message_max_bytes=2_000_000))
    for name, (partitions, _) in TOPICS.items():
        if not name.startswith(("codec", "tiered")):
            for number in range(20):
                producer.produce(
                    name, b"%d" % number, b"%d" % (number % 6), number % partitions, timestamp=YEAR_2020_MS + number
                )
    send(producer, "appended", [b"x" * 1_500_000])
    send(producer, "compacted", [None], key=b"5")
    send(producer, "compacted", [b"the last batch is not compacted"], key=b"6")
    done(admin.delete_records([TopicPartition("orders", 1, 3), TopicPartition("x", 0, 20)]))
    done(admin.delete_topics(["again", "gone"]))
    done(admin.create_topics([kafka.NewTopic("again", 2, 1, config={"retention.ms": "-1"})]))
    done(admin.create_partitions([kafka.NewPartitions("g", 3)]))
    send(Producer(client(address)), "again", [b"second life"])
    for number in range(5):  # each is a batch, so Redis keeps only the last one
        send(producer, "tiered", [b"%d" % number] * 10)
    configure(
        admin, kafka.ResourceType.BROKER, a_node(admin), {"message.max.bytes": "3000000", "log.retention.ms": "-1"}
    )
    configure(admin, kafka.ResourceType.TOPIC, "meta", {"min.insync.replicas": "1", "segment.ms": "100000"})
    configure(admin, kafka.ResourceType.GROUP, "g", {"consumer.session.timeout.ms": "50000"})
    configure(admin, kafka.ResourceType.GROUP, "g", {"queue.dlq": "x", "queue.dlq.trusted": "false"})
    rules = {"num.partitions": "3", "memory.refuse.share": "0.9"}
    configure(admin, kafka.ResourceType.BROKER, a_node(admin), rules)


def configure(admin: Any, kind: Any, name: str, values: dict[str, str]) -> None:
    """Set configs."""
    to = kafka.AlterConfigOpType.SET
    entries = [kafka.ConfigEntry(each, value, incremental_operation=to) for each, value in values.items()]
    done(admin.incremental_alter_configs([kafka.ConfigResource(kind, name, incremental_configs=entries)]))


def fill_groups(address: str, admin: Any) -> None:
    """Committed offsets, a static member that is away, and groups of both protocols that are empty."""
    for name in GROUPS:
        places = [TopicPartition("orders", number, number + 1, f"ü {name}") for number in range(4)]
        done(admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions(name, places)]))
    in_members(address, 7)


def in_members(address: str, count: int) -> dict[str, Any]:
    """A member of each group reads up to so many records after its offsets. Returns which."""

    def read_next(name: str) -> list[list[int]]:
        member = Consumer(client(address, group_id=name, **READING, **MEMBERS[name]))
        member.subscribe(["orders"])
        found = []
        ended = 0
        while len(found) < count and ended < 4:
            record = member.poll(WAIT_S)
            assert record is not None, f"{name} gets no partitions"
            if record.error():
                ended += 1
            else:
                found.append([record.partition(), record.offset()])
        member.commit(asynchronous=False)
        member.close()
        return sorted(found)

    with ThreadPoolExecutor() as threads:
        return dict(zip(MEMBERS, threads.map(read_next, MEMBERS), strict=True))


def fill_transactions(address: str) -> None:
    """A committed transaction, an aborted one, and one that is open when its producer disappears."""
    for name, partition in (("committed", 0), ("aborted", 0), ("open", 1)):
        producer = begin_transaction(address, name, "ledger", partition, timeout_ms=900_000)
        member = Consumer(client(address, group_id=f"{name} offsets"))
        producer.send_offsets_to_transaction([TopicPartition("orders", 0, 2)], member.consumer_group_metadata(), WAIT_S)
        member.close()
        if name == "committed":
            producer.commit_transaction(WAIT_S)
        if name == "aborted":
            producer.abort_transaction(WAIT_S)


def begin_transaction(address: str, name: str, topic: str, partition: int = 0, *, timeout_ms: int) -> Producer:
    """Send three records in a transaction."""
    producer = Producer(client(address, transactional_id=name, transaction_timeout_ms=timeout_ms))
    producer.init_transactions(WAIT_S)
    producer.begin_transaction()
    send(producer, topic, [name.encode()] * 3, partition)
    return producer


def fill_security(admin: Any, storage: str) -> None:
    """A user that may read one topic, and quotas."""
    credential = kafka.ScramCredentialInfo(kafka.ScramMechanism.SCRAM_SHA_256, 4096)
    done(admin.alter_user_scram_credentials([kafka.UserScramCredentialUpsertion("ann", credential, PASSWORD.encode())]))
    rules = [
        (kafka.ResourceType.TOPIC, "a.", kafka.ResourcePatternType.PREFIXED, kafka.AclPermissionType.ALLOW),
        (kafka.ResourceType.TOPIC, "orders", kafka.ResourcePatternType.LITERAL, kafka.AclPermissionType.ALLOW),
        (kafka.ResourceType.GROUP, "g", kafka.ResourcePatternType.LITERAL, kafka.AclPermissionType.DENY),
    ]
    done(
        admin.create_acls(
            [
                kafka.AclBinding(kind, name, pattern, "User:ann", "*", kafka.AclOperation.READ, permission)
                for kind, name, pattern, permission in rules
            ]
        )
    )
    for quota in ("--user ann --client-id * --produce 1MB/s", "--ip * --connections 1000"):
        words = [sys.executable, "-m", "redbroker", "quota", "set", *quota.split(), "--storage", storage]
        subprocess.run(words, check=True, capture_output=True)


def fill_audit(worker: Process, storage: str) -> None:
    """A denied request, a failed login, and a change by a command. The audit log has all other changes already."""
    ann = as_ann(worker, PASSWORD)
    rejected = as_ann(worker, "wrong")
    with suppress(KafkaException):
        done(ann.delete_topics(["orders"]))
    words = [sys.executable, "-m", "redbroker", "topic", "create", "audited", "--storage", storage]
    subprocess.run(words, check=True, capture_output=True)
    until(lambda: rejected.poll(0) >= 0 and len(read_audit(storage)) == 6)  # all parts but that of allowed requests


def as_ann(worker: Process, password: str) -> Any:
    """A client that logs in."""
    [login] = re.findall(r"(\S+) \(login,", worker.ready_line)
    credentials = {"sasl_username": "ann", "sasl_password": password}
    return kafka.AdminClient(
        client(login, security_protocol="SASL_PLAINTEXT", sasl_mechanism="SCRAM-SHA-256", **credentials)
    )


def until_tiered(storage: str) -> None:
    """Wait until some records are only in the bucket."""
    words = [sys.executable, "-m", "redbroker", "tier", "status", "--format", "json", "--storage", storage]

    def is_in_bucket() -> bool:
        [topic] = json.loads(subprocess.run(words, check=True, capture_output=True).stdout)["topics"]
        return bool(topic["redis_bytes"] == 0)

    until(is_in_bucket)


# --- requests that clients cannot send ------------------------------------------------------------------------------


def ask(address: str, key: int, version: int, *bodies: bytes) -> list[bytes]:
    """Send requests of one API over a connection, and return the responses."""
    host, port = address.split(":")
    with socket.create_connection((host, int(port)), WAIT_S) as link, link.makefile("rb") as replies:
        found = []
        for body in bodies:
            link.sendall(struct.pack(">ihhih", len(body) + 10, key, version, 0, -1) + body)
            found.append(replies.read(*struct.unpack(">i", replies.read(4)))[4:])
        return found


def repeat(address: str, count: int) -> list[tuple[int, int]]:
    """Send batches of an idempotent producer to `repeated`, perhaps again. Returns error code and offset of each."""
    record = b"\x14\x00\x00\x00\x01\x08same\x00"
    topic = struct.pack(">h8s", 8, b"repeated")
    bodies = []
    for number in range(count):
        head = struct.pack(">hiqqqhii", 0, 0, YEAR_2020_MS, YEAR_2020_MS, 9001, 3, number, 1) + record
        batch = struct.pack(">qiibI", 0, len(head) + 9, 0, 2, fastcrc.crc32.iscsi(head)) + head
        bodies.append(struct.pack(">hhii", -1, -1, 5000, 1) + topic + struct.pack(">iii", 1, 0, len(batch)) + batch)
    return [struct.unpack_from(">hq", reply, 4 + len(topic) + 8) for reply in ask(address, 0, 7, *bodies)]


def end_of_epoch(address: str, epoch: int) -> tuple[int, ...]:
    """Ask where a leader epoch of `orders` ended: error code, partition, epoch and offset."""
    [reply] = ask(address, 23, 2, struct.pack(">ih6siiii", 1, 6, b"orders", 1, 0, -1, epoch))
    return struct.unpack(">hiiq", reply[-18:])


# --- read -----------------------------------------------------------------------------------------------------------


def read(worker: Process, *, has_all: bool) -> dict[str, Any]:
    """Return what Kafka's clients can read, and what never expires."""
    admin = an_admin(worker.address)
    names = sorted(admin.list_topics(timeout=WAIT_S).topics)
    topics = read_topics(admin, names)
    node = kafka.ConfigResource(kafka.ResourceType.BROKER, a_node(admin))
    facts: dict[str, Any] = {"topics": topics, "configs": changed(done(admin.describe_configs([node]))[0])}
    lasting = [name for name in names if topics[name]["configs"].get("retention.ms") == "-1"]
    places = [TopicPartition(name, each) for name in lasting for each in range(topics[name]["partitions"])]
    facts["start"] = offsets(admin, places, kafka.OffsetSpec.earliest())
    facts["end"] = offsets(admin, places, kafka.OffsetSpec.latest())
    facts["records"] = read_records(worker.address, places)
    for place in [each for each in places if "cleanup.policy" in topics[each.topic]["configs"]]:
        name = f"{place.topic} {place.partition}"  # a new compaction may delete the others
        facts["records"][name] = {each[3]: each for each in facts["records"][name] if each[4] != "None"}
        places.remove(place)
    for time_ms in (YEAR_2020_MS + 5, YEAR_2020_MS + 5_001):
        facts[f"from {time_ms}"] = offsets(admin, places, kafka.OffsetSpec.for_timestamp(time_ms))
    facts["end of epoch"] = end_of_epoch(worker.address, facts["records"]["orders 0"][0][-1])
    facts["groups"] = read_groups(admin, worker.address)
    return facts | (read_security(worker, admin) if has_all else {})


def read_topics(admin: Any, names: list[str]) -> dict[str, Any]:
    """Ids, partitions and configs."""
    found = done(admin.describe_topics(TopicCollection(names)))
    kinds = [kafka.ConfigResource(kafka.ResourceType.TOPIC, name) for name in names]
    configs = [each.result(WAIT_S) for each in admin.describe_configs(kinds).values()]
    return {
        each.name: {"id": str(each.topic_id), "partitions": len(each.partitions), "configs": changed(config)}
        for each, config in zip(found, configs, strict=True)
    }


def changed(configs: dict[str, Any]) -> dict[str, Any]:
    """The configs that clients have set, without those of the worker's settings.

    As in Kafka, the cluster always has a dynamic default for min.insync.replicas. No client has set it here.
    """
    others = (kafka.ConfigSource.DEFAULT_CONFIG.value, kafka.ConfigSource.STATIC_BROKER_CONFIG.value)
    always = ("min.insync.replicas", kafka.ConfigSource.DYNAMIC_DEFAULT_BROKER_CONFIG.value)
    return {
        name: each.value
        for name, each in configs.items()
        if each.source not in others and (name, each.source) != always
    }


def offsets(admin: Any, places: list[TopicPartition], wanted: Any, **more: Any) -> dict[str, int]:
    """An offset of each partition."""
    found = admin.list_offsets(dict.fromkeys(places, wanted), request_timeout=WAIT_S, **more)
    return {f"{place.topic} {place.partition}": each.result(WAIT_S).offset for place, each in found.items()}


def read_records(address: str, places: list[TopicPartition], isolation: str = "read_uncommitted") -> dict[str, Any]:
    """All records of some partitions."""
    assert places
    reader = Consumer(client(address, group_id="reader", isolation_level=isolation, check_crcs=True, **READING))
    reader.assign([TopicPartition(each.topic, each.partition, 0) for each in places])
    found: dict[str, Any] = {f"{each.topic} {each.partition}": [] for each in places}
    missing = len(places)
    while missing:
        each = reader.poll(WAIT_S)
        assert each is not None, "some partitions cannot be read"
        if each.error():
            assert each.error().code() == KafkaError._PARTITION_EOF, each.error()
            missing -= 1
        else:
            found[f"{each.topic()} {each.partition()}"].append(
                [
                    *(each.offset(), *each.timestamp(), *map(text, (each.key(), each.value(), each.headers()))),
                    each.leader_epoch(),
                ]
            )
    reader.close()
    return found


def text(value: Any) -> str:
    """A value as it is in the fixture: short."""
    whole = repr(value)
    return whole if len(whole) < 60 else hashlib.sha256(whole.encode()).hexdigest()[:16]


def read_commits(address: str, group: str) -> list[list[Any]]:
    """Return topic, partition, offset and metadata of each commit of a group.

    confluent-kafka ends its own metadata with a zero byte, and reads random bytes after that of other clients.
    """
    name = group.encode()
    [body] = ask(address, 9, 2, struct.pack(f">h{len(name)}si", len(name), name, -1))  # OffsetFetch: all topics
    reply = io.BytesIO(body)

    def read_number(size: int) -> int:
        return int.from_bytes(reply.read(size), signed=True)

    def read_text() -> str:
        return reply.read(max(0, read_number(2))).decode()

    commits = []
    for _ in range(read_number(4)):
        topic = read_text()
        for _ in range(read_number(4)):
            commits.append([topic, read_number(4), read_number(8), read_text().removesuffix("\0") or None])
            assert read_number(2) == 0, "the partition has an error code"
    assert read_number(2) == 0, "the group has an error code"
    return sorted(commits)


def read_groups(admin: Any, address: str) -> dict[str, Any]:
    """Type, members and committed offsets of all groups."""
    found = {each.group_id: each for each in admin.list_consumer_groups().result(WAIT_S).valid}
    described = {each.group_id: each for each in done(admin.describe_consumer_groups(list(found)))}
    return {
        name: {
            "type": str(each.type),
            "state": str(each.state),
            "members": [
                [member.group_instance_id, *(str(place) for place in member.assignment.topic_partitions)]
                for member in described[name].members
            ],
            "offsets": read_commits(address, name),
        }
        for name, each in found.items()
    }


def read_security(worker: Process, admin: Any) -> dict[str, Any]:
    """Permissions, quotas, and what the user sees after a login."""
    ann = as_ann(worker, PASSWORD)
    every = kafka.AclBindingFilter(
        kafka.ResourceType.ANY,
        None,
        kafka.ResourcePatternType.ANY,
        None,
        None,
        kafka.AclOperation.ANY,
        kafka.AclPermissionType.ANY,
    )
    return {
        "ann sees": sorted(ann.list_topics(timeout=WAIT_S).topics),
        "group configs": changed(
            done(admin.describe_configs([kafka.ConfigResource(kafka.ResourceType.GROUP, "g")]))[0]
        ),
        "acls": sorted(map(str, admin.describe_acls(every).result(WAIT_S))),
        "quotas": str(ask(worker.address, 48, 0, bytes(5))),  # DescribeClientQuotas: all
    }


def read_audit(storage: str) -> dict[str, Any]:
    """The lines of each part of the audit log that has some. Workers add lines, so read them before one starts."""

    async def read_parts() -> dict[str, Any]:
        async with open_engine(Settings(storage_url=storage)) as engine:
            parts = {str(part): (await engine.stored_audit.read(part))[0] for part in Part}
            return {name: [list(line) for line in lines] for name, lines in parts.items() if lines}

    return asyncio.run(read_parts())


# --- continue -------------------------------------------------------------------------------------------------------


def end_open(address: str) -> None:
    """Abort the open transaction, as a new producer with its id does. It may have expired before."""
    Producer(client(address, transactional_id="open")).init_transactions(WAIT_S)


def finish(worker: Process, outputs: tuple[str, ...], *, has_all: bool) -> dict[str, Any]:
    """Write to what an earlier version has left, and return what clients see then."""
    address = worker.address
    facts = streams_group.resume(address)
    facts["repeated"] = repeat(address, 9)
    producer = Producer(client(address, linger_ms=5))
    written = sorted(TOPICS.keys() - {"expired", "gone"})
    for name in written:
        producer.produce(name, b"later", b"later", 0)
    assert producer.flush(WAIT_S) == 0
    facts["groups"] = in_members(address, 1000)
    admin = an_admin(address)
    facts["end"] = offsets(admin, [TopicPartition(name, 0) for name in written], kafka.OffsetSpec.latest())
    configure(admin, kafka.ResourceType.TOPIC, "appended", {"retention.bytes": "1"})
    until(lambda: has_expired(admin))
    if has_all:
        facts["committed"] = read_records(
            address, [TopicPartition("ledger", each) for each in (0, 1)], "read_committed"
        )
    places = [TopicPartition(name, each) for name in outputs for each in (0, 1)]
    records = read_records(address, places)
    facts["outputs"] = {name: sorted(each[3:5] for each in found) for name, found in records.items()}
    return facts


def has_expired(admin: Any) -> bool:
    """Whether everything is deleted or ended whose time or size has a limit."""
    expired = [TopicPartition("expired", 0)]
    latest = kafka.OffsetSpec.latest()
    start = offsets(admin, [*expired, TopicPartition("appended", 0)], kafka.OffsetSpec.earliest())
    end = offsets(admin, expired, latest)
    stable = offsets(admin, expired, latest, isolation_level=IsolationLevel.READ_COMMITTED)
    return start["expired 0"] >= 20 and start["appended 0"] == 21 and stable == end


def until_forgotten(worker: Process, owing_groups: Collection[str]) -> None:
    """Wait until the groups are deleted that have been empty for too long, and check that `owing_groups` stay.

    An aborted transaction takes some seconds.
    """
    admin = an_admin(worker.address)

    def list_groups() -> set[str]:
        listing = admin.list_consumer_groups().result(WAIT_S)
        return {group.group_id for group in listing.valid}

    until(lambda: list_groups() <= {"7", "open offsets", *owing_groups})
    assert set(owing_groups) - list_groups() == set()
