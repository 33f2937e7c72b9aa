"""Single requests to a worker. An app that is refused at its start never sends them, but another client can."""

import base64
import contextlib
import re
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import alter_configs, incremental_alter_configs
from redbroker.features.jobs.remote.store import GROUP_RESOURCE
from tests.support.queue_calls import MEMBER_BATCH, Team
from tests.system.permissions.actions import Action, Outcome, get_topics, to_cancel, to_read, to_write
from tests.system.permissions.grants import Grants, on_group, on_topics
from tests.system.permissions.scene import MEMBER, RUNNING_OFFSET, SET_IDS
from tests.system.permissions.stage import Stage

QUEUE = "a.jobs"
WORK = to_cancel(QUEUE)
RUNNING = [RUNNING_OFFSET, RUNNING_OFFSET]
MEMBER_OF_B = ["d" * 16, "b.jobs", "b.jobs", 0, 0, len(MEMBER_BATCH)]


class Call(NamedTuple):
    """A call of CallQueues, with the arguments that differ from the usual ones. `job` is the kind of its job."""

    name: str
    needed: Grants
    arguments: dict[str, Any] = {}  # noqa: RUF012
    job: str = ""
    changes: bool | None = True


CALLS = [
    Call("create", on_topics("describe", *get_topics(QUEUE)) | on_group("describe_configs", QUEUE), changes=False),
    Call("add", to_write(QUEUE), {"delay_ms": 3_600_000}),
    Call("add", to_write(QUEUE), {"unique": "delayed"}, job="delayed", changes=None),
    Call("add_many", to_write(QUEUE)),
    Call("register", to_write(QUEUE)),
    Call("has_delayed", to_write(QUEUE), {"ids": ["0" * 16]}, changes=False),
    Call("now_ms", to_read(QUEUE), changes=False),
    Call("register_many", to_write(QUEUE)),
    Call("register", to_write(QUEUE), {"keep_ms": 1}, job="finished", changes=None),
    Call("register", to_write(QUEUE), {"keep_ms": 1}, job="waiting", changes=None),
    Call("schedule", to_write(QUEUE) | WORK, {"name": "yearly"}),
    Call("scheduled", to_read(QUEUE), changes=False),
    Call("send_due", WORK),
    Call("read", to_read(QUEUE), job="finished", changes=False),
    Call("find", to_read(QUEUE), job="delayed", changes=False),
    Call("read_unique", to_read(QUEUE), {"unique": "delayed"}, job="delayed", changes=False),
    Call("cancel", WORK, job="delayed"),
    Call("cancel_unique", WORK, {"unique": "delayed"}),
    Call("begin_unique", WORK, {"unique": "delayed"}, changes=None),
    Call("release_awaited", WORK, {"unique": "delayed"}, changes=None),
    Call("begin", WORK, job="running"),
    Call("note", WORK, job="running"),
    Call("end", WORK, job="running"),
    Call("acknowledge", WORK, {"member": MEMBER, "endings": [["accept", *RUNNING, 0]]}),
    Call("take_permits", WORK, {"member": "ben"}),
    Call("take_key_permits", WORK, {"member": "ben"}),
    Call("line_up", WORK, changes=None),
    Call("advance_lines", WORK, changes=None),
    Call("parked_keys", WORK, changes=False),
    Call("park", WORK, {"member": MEMBER, "offsets": [RUNNING_OFFSET]}),
    Call("wake", WORK),
    Call("has_limits", WORK, changes=False),
    Call("copied", WORK, {"first": RUNNING_OFFSET, "last": RUNNING_OFFSET}, changes=None),
    Call("report", WORK, {"texts": {"a.jobs:0:4": b""}}, changes=None),
    Call("swap_stamp", WORK, {"database": 1, "stamp": 1}, changes=None),
    Call("open_set", to_write(QUEUE)),
    Call("add_members", to_write(QUEUE) | to_write("b.jobs"), {"members": [MEMBER_OF_B]}, job="running_set"),
    Call("close_set", to_write(QUEUE), job="open_set"),
    *(Call("read_unsent", to_write(QUEUE), job=kind, changes=False) for kind in SET_IDS),
    Call("mark_sent", to_write(QUEUE), job="unsent_set"),
    Call("read_set", to_read(QUEUE), job="running_set", changes=False),
    Call("read_members", to_read(QUEUE), job="running_set", changes=False),
    Call("cancel_set", WORK, job="running_set"),
    Call("find_member", WORK, job="running_set", changes=False),
    Call("take_final_turn", WORK, job="running_set", changes=False),
    Call("end_member", WORK, job="running_set"),
    Call("take_due_sets", WORK),
    Call("send_requests", to_write(QUEUE) | to_read(QUEUE), changes=None),
    Call("take_requests", WORK, changes=None),
    Call("send_replies", WORK, changes=None),
    Call("read_replies", to_read(QUEUE), changes=False),
]


def send_request(name: str, queue: str, needed: Grants, send: Callable[[Stage, Team], Awaitable[Outcome]]) -> Action:
    """Return the action of a client whose calls name the main topic of team a."""

    async def perform(stage: Stage) -> Outcome:
        return await send(stage, stage.connect_team(QUEUE))

    return Action(f"request {name}", queue, needed, lambda stage: stage.run(perform(stage)))


def make_call(call: Call, queue: str) -> Action:
    """Return the action of a call with the topic and the jobs of team a, under the name of a queue."""

    async def send(stage: Stage, team: Team) -> Outcome:
        job = {"id": stage.ids[call.job]} if call.job else {}
        result = await team.call(call.name, queue=queue, **call.arguments, **job)
        return Outcome(not isinstance(result, ErrorCode), reveal(result))

    name = " ".join(f"{call.name} {call.job} on {queue}".split())
    return send_request(name, queue, call.needed, send)._replace(changes=call.changes)


def make_foreign_call(call: Call) -> Action:
    """Return the action of a call that names the queue of team b. Any response is right, if team a is untouched."""
    action = make_call(call, "b.jobs")
    return action._replace(
        needed=to_cancel("b.jobs") | to_write("b.jobs"),
        perform=lambda stage: action.perform(stage)._replace(has_succeeded=True),
        changes=None,
    )


def reveal(result: Any) -> str:
    """Return the result of a call as a string, followed by what its words in Base64 mean."""
    words = [repr(result)]
    for encoded in re.findall(r"[\w-]{20,}", words[0]):
        with contextlib.suppress(ValueError):
            words.append(repr(base64.urlsafe_b64decode(f"{encoded}==")))
    return " ".join(words)


async def lock_jobs(stage: Stage, team: Team) -> Outcome:
    response = await team.lock(member_id="ben", max_records=10)
    batches = [bytes(partition.records or b"") for partition in response.partitions]
    return Outcome(any(batches), repr(batches))


async def wait_for_result(stage: Stage, team: Team) -> Outcome:
    response = await team.wait_for_result(job_id=stage.ids["finished"], max_wait_ms=0)
    return Outcome(not response.error_code, repr(bytes(response.value)))


async def wait_for_requests(stage: Stage, team: Team) -> Outcome:
    response = await team.wait_for_requests()
    return Outcome(not response.error_code, "")


def set_keep(api: Any, queue: str) -> Action:
    """Return the action that sets `keep` to a second, as Kafka's tools do."""

    async def send(stage: Stage, team: Team) -> Outcome:
        resource = api.request.struct("resources")
        config = api.request.struct("resources.configs")
        configs = [config(name="queue.keep.ms", value="1000")]
        resources = [resource(resource_type=GROUP_RESOURCE, resource_name=queue, configs=configs)]
        response = await team.worker.send(api, 1, resources=resources)
        return Outcome(not response.responses[0].error_code, repr(response))

    needed = on_group("alter_configs", queue) | on_topics("alter_configs", *get_topics(queue))
    return send_request(f"{api.name} on {queue}", queue, needed, send)


def list_requests() -> list[Action]:
    return [
        *(make_call(call, QUEUE) for call in CALLS),
        *(make_foreign_call(call) for call in CALLS),
        send_request("LockJobs", QUEUE, WORK, lock_jobs),
        send_request("WaitForResult", QUEUE, to_read(QUEUE), wait_for_result)._replace(changes=False),
        send_request("WaitForRequests", QUEUE, WORK, wait_for_requests)._replace(changes=False),
        set_keep(incremental_alter_configs.API, QUEUE),
        set_keep(alter_configs.API, QUEUE),
    ]
