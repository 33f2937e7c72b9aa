"""The names under which data is in Redis. Processes of other versions use them at the same time.

The fixtures of released versions have only what lasts. These lines also have what exists for a moment, or is rare.
"""

import re
from collections.abc import Iterator

from redbroker.base.types import TopicPartition
from redbroker.engine import keys
from redbroker.engine.reports.activity import CLUSTER_LIMITS, LIMITS
from redbroker.engine.rules import classic_types, consumer_group, transaction
from redbroker.features.jobs.rules.records import RESERVED_HEADERS
from redbroker.features.jobs.storage.job_sets import StoredSet
from redbroker.features.jobs.storage.keys import RequestKeys, ResultKeys
from redbroker.features.streams.storage.keys import TaskKeys
from redbroker.features.tier.keys import answers_channel
from tests.support.lua_files import list_lua_files

PARTITION = TopicPartition("TOPIC", 0)
HASH_COMMAND = re.compile(r"redis\.p?call\('H[A-Z]+', (?:[^()]|\([^()]*\))*")


def storage() -> Iterator[str]:
    """All lines."""
    task = TaskKeys("rb", "APPLICATION", "PART", 0)
    meta = keys.MetaKeys("rb")
    group = keys.GroupKeys("rb", "GROUP")
    holders = (
        meta,
        keys.SecurityKeys("rb"),
        keys.PartitionKeys("rb", PARTITION),
        task,
        keys.ShareKeys("rb", PARTITION, "GROUP"),
        group,
        keys.GroupKeys("rb", "7"),
        keys.TransactionKeys("rb", "ID"),
        ResultKeys("rb", "JOB"),
    )
    names = [getattr(holder, name) for holder in holders for name in holder.__slots__]
    names += task.store("STORE"), task.window("STORE", 0), task.references("STORE", b"KEY"), task.timers("STORE")
    names += task.clock_timers("STORE"), answers_channel("rb", "PROCESS"), keys.copies_key(), keys.copies_key(0)
    for name_key in task.emptied, task.absent, task.initial, task.replaced, task.replaced_timers:
        names.append(name_key("STORE"))
    requests = RequestKeys("rb", "QUEUE")
    names += *requests.shared, requests.replies("ADDRESS"), requests.last_call("ADDRESS")
    names += group.activity(*LIMITS)
    names += (name for part in CLUSTER_LIMITS for name in meta.activity(part))
    yield from (f"key {name.decode()}" for name in names)
    yield from (f"field of a job set {name}" for name in StoredSet._fields if name != "id")
    yield from (f"field of a classic group {name}" for name in classic_types.GROUP_FIELDS)
    yield from (f"field of a consumer group {name}" for name in consumer_group.FIELDS)
    yield from (f"field of a transaction {name}" for name in transaction.FIELDS)
    yield from (f"header of a job {name}" for name in RESERVED_HEADERS)
    for script in list_lua_files():
        for call in HASH_COMMAND.findall(script.read_text()):
            yield from (f"word in a hash {word}" for word in re.findall(r"'([a-z_]+)'", call))
