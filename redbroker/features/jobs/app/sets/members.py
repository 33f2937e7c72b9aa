"""Sends the stored members of a job set to their queues, and copies their outcomes into the set.

A member always goes to the same partition, with its id as a unique key. So a second send stores nothing while the job
is unfinished. After that, `SetKeeper.check_start` keeps a second record from running.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from redbroker.engine.shares.delayed import make_lookup_key
from redbroker.features.jobs.app.job_results import has_succeeded
from redbroker.features.jobs.app.stores import get_queue_store
from redbroker.features.jobs.rules.expiry import EXPIRED_RESULT
from redbroker.features.jobs.rules.records import (
    NO_OFFSET,
    UNIQUE_PARTITION,
    digest_value,
    parse_function_name,
    read_result_keep_ms,
)
from redbroker.features.jobs.storage.origin import Origin, encode_no_result
from redbroker.features.jobs.storage.store import JOBS_PER_CALL_MAX
from redbroker.wire.records import Record, build_batch, iter_records

if TYPE_CHECKING:
    from redbroker.features.jobs.app.sets.set_store import SetStore
    from redbroker.features.jobs.storage.job_sets import MemberOutcome, SetMember
    from redbroker.features.jobs.storage.results import StoredJob
    from redbroker.features.jobs.storage.store import FirstState, WaitingJob

ERROR_BYTES_MAX = 1_000


class MemberEnding(NamedTuple):
    """How a job of a set has ended. `result` is encoded as in job_results.py, and empty if there is nothing to say."""

    outcome: MemberOutcome
    result: bytes = b""


async def send_unsent_members(store: SetStore) -> None:
    """Send all members of a running set that are not known to be in their queues. Raises KafkaError."""
    while members := await store.run(store.calls.read_unsent):
        await send_members(store, members)


async def send_members(store: SetStore, members: Sequence[SetMember]) -> None:
    """Send up to `JOBS_PER_CALL_MAX` members to their queues, and note that in the set. Raises KafkaError."""
    await send_to_queues(store, members)
    await store.run(store.calls.mark_sent, [member.number for member in members])


async def send_to_queues(store: SetStore, members: Sequence[SetMember]) -> None:
    """Send up to `JOBS_PER_CALL_MAX` members to their queues, without a change of the set. Raises KafkaError."""
    members_by_topic = defaultdict[tuple[str, str], list["SetMember"]](list)
    for member in members:
        members_by_topic[member.queue, member.topic].append(member)
    for (queue, topic_name), its_members in members_by_topic.items():
        await _send_to_topic(store, queue, topic_name, its_members)


async def _send_to_topic(store: SetStore, queue: str, topic_name: str, members: Sequence[SetMember]) -> None:
    """Store members as jobs of one topic, and then their first states."""
    sender = store.sender
    topic = await store.retry(partial(sender.engine.topics.find, topic_name))
    if topic is None:
        return  # it was deleted, so `check_member` ends these members
    now_ms = sender.clock.now_ms()
    jobs: list[WaitingJob] = []
    states: list[FirstState] = []
    batches = []
    for member in members:
        job_id = store.set_id.compute_job_id(member.token)
        start_ms = member.due_ms or now_ms + member.delay_ms
        record = next(iter_records(member.batch))
        batch = build_batch([record._replace(timestamp=start_ms)])
        batches.append(batch)
        jobs.append((job_id, member.due_ms, member.delay_ms, make_lookup_key(job_id), len(batch)))
        states.append(_build_first_state(job_id, record, start_ms, now_ms))
    calls = get_queue_store(sender, queue)
    await store.retry(partial(calls.add_many, topic, UNIQUE_PARTITION, jobs, b"".join(batches)))
    await store.retry(partial(calls.register_many, topic, states, durable=True))
    sender.waiting_job_counts[topic_name] += len(members)


async def register_held_members(store: SetStore) -> None:
    """Give each member a status while its set waits for an earlier final job. Raises KafkaError."""
    after = 0
    while members := await store.run(store.calls.read_members, "unsent", after, JOBS_PER_CALL_MAX):
        now_ms = store.sender.clock.now_ms()
        states_by_queue = defaultdict[str, list["FirstState"]](list)
        for member in members:
            job_id = store.set_id.compute_job_id(member.token)
            record = next(iter_records(member.batch))
            start_ms = member.due_ms or now_ms + member.delay_ms
            states_by_queue[member.queue].append(_build_first_state(job_id, record, start_ms, now_ms))
        for queue, states in states_by_queue.items():
            calls = get_queue_store(store.sender, queue)
            await store.retry(partial(calls.register_many, None, states, durable=False))  # they are in no topic yet
        after = members[-1].number


def _build_first_state(job_id: str, record: Record, start_ms: int, now_ms: int) -> FirstState:
    location = UNIQUE_PARTITION, job_id, NO_OFFSET, ""
    wait_ms = max(0, start_ms - now_ms)
    times = read_result_keep_ms(record), start_ms if wait_ms else 0, wait_ms
    return *location, parse_function_name(record.value), *times, digest_value(record.value)


async def copy_outcome(store: SetStore, queue: str, token: str) -> None:
    """Store the outcome of a job in its set, if its status says that it has ended. Raises KafkaError.

    The status decides, and not the caller: that may have lost its lock, or may have run the job a second time.
    """
    calls = get_queue_store(store.sender, queue)
    state = await store.retry(partial(calls.read, store.set_id.compute_job_id(token)))
    if ending := _read_ending(state):
        await store.run(store.calls.end_member, token, *ending)


async def check_member(store: SetStore, member: SetMember, *, cancels: bool) -> bool:
    """End a member in its set if its job has ended, or has left its queue. Return whether it has. Raises KafkaError.

    With `cancels`, cancel the job first.
    """
    ending = await _find_ending(store, member, cancels=cancels)
    if ending is None:
        return False
    await store.run(store.calls.end_member, member.token, *ending)
    return True


async def check_repair(store: SetStore, member: SetMember) -> bool:
    """Return whether a member that has failed waits or runs again. If it has succeeded since, store that in its set.

    Raises KafkaError.
    """
    calls = get_queue_store(store.sender, member.queue)
    state = await calls.read(store.set_id.compute_job_id(member.token))
    if state is None:
        return False
    origin = Origin.from_state(state)
    if state.has_failed and origin.offset == NO_OFFSET:  # its first record may not be acknowledged yet
        return False
    if state.attempt and not state.has_ended and not origin.topic:  # a redrive with a Kafka login stores no position
        return True
    ending = await _find_ending(store, member, cancels=False)
    if ending is not None and ending.outcome == "succeeded":
        await store.run(store.calls.end_member, member.token, *ending)
    return ending is None


async def _find_ending(store: SetStore, member: SetMember, *, cancels: bool) -> MemberEnding | None:
    """Return how a member that was sent has ended, or None if it runs or can still run."""
    job_id = store.set_id.compute_job_id(member.token)
    calls = get_queue_store(store.sender, member.queue)
    topic = await store.sender.engine.topics.find(member.topic)
    state = await calls.read(job_id)
    origin = Origin() if state is None else Origin.from_state(state)
    location = origin.partition, job_id, origin.offset, ""  # a redrive changes it
    if cancels and state is not None and not state.cancel and not state.has_ended:
        await calls.cancel(topic, *location, Origin.from_state(state).keep_ms)
        state = await calls.read(job_id)
    if state is not None and (state.has_ended or state.is_running):
        ending = _read_ending(state)
        if ending is None or ending.outcome != "failed":  # a failed job stays in its queue while `on_failure` runs
            return ending
    reason = "lost" if topic is None else await calls.find(topic, *location, is_known=True)
    if not reason:
        return None
    state = await calls.read(job_id)  # the job may have begun or ended meanwhile
    if state is not None and (state.has_ended or state.is_running):
        return _read_ending(state)
    if reason == "cancelled" or (cancels and state is None):  # without a state, it was never sent
        return MemberEnding("cancelled")
    return MemberEnding("failed", encode_no_result(job_id, member.queue, reason))


def _read_ending(state: StoredJob | None) -> MemberEnding | None:
    """Return how the job with this state has ended, or None if the state does not say that it has."""
    if state is None or not state.has_ended:
        return None
    if state.value is not None and has_succeeded(state.value):
        return MemberEnding("succeeded", state.value)
    if state.value is None or state.cancel:
        return MemberEnding("cancelled")
    if state.value == EXPIRED_RESULT:
        return MemberEnding("expired")
    return MemberEnding("failed", state.value[:ERROR_BYTES_MAX])
