"""Runs a job with `inbox=` in the transaction that `handler_transaction` gives to a handler."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.handler import Handler
from redbroker.features.jobs.app.job import Job
from redbroker.features.jobs.app.job_results import encode_result, find_result_type
from redbroker.features.jobs.rules.records import wants_result
from redbroker.features.outbox.handler_transaction import InboxRows, TransactionalHandler

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.features.jobs.app.worker import Target
    from redbroker.features.outbox.database import Database


def wrap_job(target: Target, declared: Declarations, database: Database, inbox: InboxRows) -> Callable[..., Any]:
    """Return a function of a value and a `Job`, which runs that job, and returns its encoded result or `SKIPPED`.

    Raises TypeError if the function of `target` does not fit the database.
    """
    handler = Handler(target.function, kind=Job, signature=target.signature)
    if target.own_process and database.is_async:
        raise TypeError(
            f"{handler.name} runs in a child process, where an async engine does not work. Fix: remove"
            " own_process=True, or write `def` and give it an inbox with a synchronous engine."
        )
    result_type = find_result_type(target.function)

    def encode_before_commit(job: Job, result: Any) -> bytes:
        """Encode the result now, because the commit expires the objects of a session."""
        return encode_result(result, result_type) if wants_result(job.record) else b""

    transactional = TransactionalHandler(
        target.function, declared, database, inbox, to=None, handler=handler, keep_result=encode_before_commit
    )
    return transactional.build_function()
