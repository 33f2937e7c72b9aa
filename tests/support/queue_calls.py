"""A team with a prefix and a queue, which sends CallQueues, LockJobs, WaitForResult and WaitForRequests."""

import base64
import time
from typing import Any

import orjson

from redbroker.base.errors import ErrorCode
from redbroker.broker.session import Session
from redbroker.engine.metadata.topic import Topic
from redbroker.features.jobs.apis import CALL_QUEUES, LOCK_JOBS, WAIT_FOR_REQUESTS, WAIT_FOR_RESULT
from redbroker.features.jobs.rules.tickets import build_ticket
from redbroker.features.jobs.storage.call_format import get_call_format
from redbroker.security.acls import AclBinding, Operation, PatternType, PermissionType, ResourceType
from redbroker.security.permissions import Permission
from redbroker.security.quotas import QuotaEntity, pack_quotas
from redbroker.wire.record_set import join_records
from redbroker.wire.records import Record
from tests.support.worker import DirectWorker, a_batch, only

ID = "0123456789abcdef"
TICKET = build_ticket("normal", 0, time.time_ns() // 10**6 + 86_400_000, ID, 1)
MEMBER_BATCH = a_batch(b'{"function":"f","arguments":{}}')
DATA = dict.fromkeys(("add", "add_many", "schedule", "open_set"), a_batch()) | {"add_members": MEMBER_BATCH}
ARGUMENTS = {
    "priorities": False,
    "number": 0,
    "id": ID,
    "ids": [ID],
    "due_ms": 0,
    "delay_ms": 0,
    "unique": "",
    "findable": True,
    "database": 1,
    "stamp": 0,
    "purpose": "",
    "offset": -1,
    "function": "f",
    "keep_ms": 60_000,
    "durable": False,
    "name": "daily",
    "text": "UTC 0 3 * * *",
    "sent": [],
    "is_known": True,
    "attempt": 1,
    "lock_ms": 60_000,
    "error": "oh",
    "member": "ann",
    "limits": [60_000, 100],
    "endings": [["accept", 0, 0, 0]],
    "first": 0,
    "last": 0,
    "exhausted": True,
    "part": "errors",
    "texts": {"a": b"oh"},
    "sequence": 1,
    "lease_ms": 60_000,
    "held_keys": [[f"/{'a' * 12}/{'b' * 20}", 1, 0]],
    "lock_max": 1,
    "lined_jobs": [[0, f"/{'a' * 12}/{'b' * 20}", 1]],
    "steps": [[f"/{'a' * 12}/{'b' * 20}", 1, 1, [], []]],
    "wanted_keys": [[0]],
    "after": "",
    "held_limits": [["", 5, 1_000, 2, 0]],
    "wanted": [0],
    "offsets": [0],
    "counts": {"f": 1},
    "jobs": [[ID, 0, 0, "", len(a_batch())]],
    "states": [[0, ID, -1, "", "f", 60_000, 0, 0, ""]],
    "final": "f",
    "creator": "",
    "total": 1,
    "numbers": [1],
    "selection": "all",
    "count": 100,
    "token": ID,
    "outcome": "succeeded",
    "address": ID,
    "new": {TICKET: bytes(join_records([Record(0, 0, None, b"apple", ())], base_offset=0)[0])},
    "replies": {TICKET: b"=1"},
    "returned": {},
    "hurry_ms": 0,
    **dict.fromkeys(("ended", "late", "awaited", "received", "full"), ()),
}
Call = CALL_QUEUES.request.struct("calls")
Partition = LOCK_JOBS.request.struct("partitions")


class Team:
    """Its requests are right, except for the fields that a test names."""

    def __init__(self, worker: DirectWorker, name: str, topic: Topic) -> None:
        self.worker = DirectWorker(worker.engine, worker.settings.model_copy(update={"acls": True}))
        self.worker.session = Session("127.0.0.1", f"User:{name}")
        self.name = name
        self.topic = topic
        self.engine = worker.engine
        self.throttle_ms = 0

    @classmethod
    async def of(cls, worker: DirectWorker, name: str) -> Team:
        team = cls(worker, name, await worker.topic(f"{name}.jobs"))
        for kind in (ResourceType.TOPIC, ResourceType.GROUP):
            await team._acl(kind, f"{name}.", Operation.ALL, PermissionType.ALLOW)
        assert await team.call("create") is None
        return team

    async def deny(self, right: Permission, prefix: str = "") -> None:
        await self._acl(right.resource_type, prefix or self.name, right.operation, PermissionType.DENY)

    async def _acl(self, kind: ResourceType, prefix: str, operation: Operation, permission: PermissionType) -> None:
        acl = AclBinding(kind, PatternType.PREFIXED, prefix, f"User:{self.name}", "*", operation, permission)
        await self.engine.security.change(acls={acl.pack(): ""})

    async def limit(self, quota: str, rate: int) -> None:
        await self.engine.security.change(quotas=pack_quotas({(QuotaEntity(user=self.name), quota): rate}))

    async def call(self, call: str, **given: Any) -> Any:
        """The result, or the error code."""
        queue = given.pop("queue", self.topic.name)
        topic = given.pop("topic", self.topic)
        data = given.pop("data", DATA.get(call, b"=1"))
        known = ARGUMENTS | {"level": queue, "members": [[ID, queue, queue, 0, 0, len(data)]]}
        if call == "read_members":
            known["after"] = 0
        if call in ("send_requests", "take_requests"):
            known["number"] = 2 if call == "take_requests" else 1
        usual = {key: each for key, each in known.items() if key in get_call_format(call).types}
        arguments = orjson.dumps(usual | given, default=lambda each: base64.urlsafe_b64encode(each).decode())
        response = await self.worker.send(CALL_QUEUES, 0, calls=[Call(queue, call, topic.id, arguments, data)])
        result = only(response, "results")
        self.throttle_ms = response.throttle_time_ms
        return ErrorCode(result.error_code) if result.error_code else orjson.loads(result.json)

    async def lock(self, **given: Any) -> Any:
        """The response."""
        usual = {
            "queue": self.topic.name,
            "member_id": "ann",
            "lock_ms": 60_000,
            "attempts_max": 5,
            "alone_from": 5,
            "in_flight_max": 100,
            "max_records": 1,
            "max_bytes": 1 << 20,
            "partitions": [Partition(self.topic.id, 0)],
        }
        return await self.worker.send(LOCK_JOBS, 0, **usual | given)

    async def wait_for_requests(self, address: str = "", max_wait_ms: int = 0) -> Any:
        """The response."""
        fields = {"queue": self.topic.name, "address": address, "max_wait_ms": max_wait_ms}
        return await self.worker.send(WAIT_FOR_REQUESTS, 0, **fields)

    async def wait_for_result(self, **given: Any) -> Any:
        """The response."""
        usual = {"queue": self.topic.name, "job_id": ID, "max_wait_ms": 20_000}
        return await self.worker.send(WAIT_FOR_RESULT, 0, **usual | given)
