"""Names the creator of a job set, so that its retry finds its set."""

from collections import Counter

from redbroker.app.calls.log_fields import get_current_record, log_fields
from redbroker.app.sending.handler_call import CURRENT_CALL, HandlerCall
from redbroker.base.resent_header import read_original_position
from redbroker.base.types import ConsumerRecord
from redbroker.client.failure_headers import find_earlier_attempts, format_origin
from redbroker.features.jobs.app.processes.sends import ChildCall
from redbroker.features.jobs.rules.set_ids import hash_to_id


def name_next_set(final_call: bytes) -> str:
    """Count a new set of the running job or handler, and return a name that is the same in each of its attempts.

    The name depends on the call of the final job, and not on the order of the sets: a retry may leave out a document
    that is done. Outside of jobs and handlers, the name is empty.
    """
    call = CURRENT_CALL.get()
    current = None if call is None else _find_record(call)
    if call is None or current is None:
        return ""
    record, topic, group = current
    # A batch can come again with further records. It is then another creator, or their members would be left out.
    is_batch = hasattr(call.context, "_list_current_records")
    records = call.context._list_current_records() if is_batch else [record]
    origins = [_find_origin(record, topic) for record in records]
    if call.set_counts is None:
        call.set_counts = Counter()
    name = hash_to_id(group, *origins, final_call)
    call.set_counts[name] += 1
    return hash_to_id(name, call.set_counts[name])


def _find_origin(record: ConsumerRecord, topic: str) -> bytes:
    """Return the position at which a record was first sent, before any retry or redrive."""
    history = find_earlier_attempts(record, topic)
    return read_original_position(record, history.topic) or format_origin(history).encode()


def _find_record(call: HandlerCall) -> tuple[ConsumerRecord, str, str] | None:
    """Return the record, the topic and the group of a call. A child process has only the job and its log fields."""
    if isinstance(call, ChildCall):
        group = log_fields().get("group", "")  # a task can send after its job has ended
        return call.context.record, group, group
    return get_current_record()
