"""A job that is meant for a set, before it is stored there."""

import json
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from redbroker.app.calls.after_set import find_after_set_ids
from redbroker.features.jobs.app.checked_options import CheckedOptions, check_waiting_job, join_headers
from redbroker.features.jobs.app.values.tagged_json import RefusedValue, TagWriter
from redbroker.features.jobs.app.waiting_jobs import build_job_batch
from redbroker.features.jobs.rules.records import (
    AFTER_SET_HEADER,
    ID_HEADER,
    RESULT_HEADER,
    SENT_HEADER,
    TTL_MS,
    parse_function_name,
)
from redbroker.features.jobs.rules.set_ids import FINAL
from redbroker.features.jobs.storage.job_sets import SetMember

if TYPE_CHECKING:
    from collections.abc import Mapping

    from redbroker.app.sending.sender import Sender
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.rules.set_ids import SetId


class NewSetJob(NamedTuple):
    """A call of a job function with its options. `sender` is that of the function's app."""

    sender: Sender
    queue: QueueOptions
    value: bytes
    options: CheckedOptions

    @property
    def keep_ms(self) -> int:
        """For how long its status is kept. A set may read that late, if no process has reported the end of the job."""
        return max(self.options.keep_ms, self.queue.keep_ms, TTL_MS)

    def identify_call(self) -> bytes:
        """Return bytes by which a retry recognises this call. In `value`, each process orders a `set` differently."""
        function = parse_function_name(self.value)
        arguments = self.sender.queues[self.queue.name]._decode_arguments(function, self.value)
        if arguments is None:
            return self.value
        try:
            with_sorted_sets = TagWriter((), allows_others=True).write(arguments, (function,))
        except RefusedValue:
            return self.value
        # The bytes of the value distinguish what the writer leaves out, such as the names of classes.
        return json.dumps([function, with_sorted_sets], sort_keys=True).encode() + bytes(sorted(self.value))

    async def encode(self, set_id: SetId, token: str) -> SetMember:
        """Return the job as its set stores it. Raises `DeliveryError` if its topic would reject it."""
        options = self.options
        job_headers = [
            (ID_HEADER, set_id.compute_job_id(token)),
            (RESULT_HEADER, str(self.keep_ms)),
            set_id.build_header(token),
        ]
        if token == FINAL and options.unique:
            job_headers.append((AFTER_SET_HEADER, find_after_set_ids() + set_id.id))
        if options.start.is_later:
            job_headers.append((SENT_HEADER, str(self.sender.clock.now_ms())))
        if options.expiry is not None:
            job_headers.append(options.expiry.build_undated_header())
        headers = join_headers(options, job_headers)
        record = await self.sender.encode(options.topic, self.value, key=options.key, headers=headers)
        check_waiting_job(record, unique="", through_worker=True)  # any process may have to send it
        batch = build_job_batch(record, timestamp_ms=0)  # it gets its time when it is sent
        return SetMember(token, self.queue.name, options.topic, *options.start, batch)


class SetFunction[**P](Protocol):
    """A job function with the parameters P, with or without `options(…)`."""

    def send(self, /, *args: P.args, **kwargs: P.kwargs) -> object: ...
    def _build_set_job(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> NewSetJob: ...
