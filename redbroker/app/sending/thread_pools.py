"""Lets work that a handler or job submits to a thread pool belong to its call, as with `asyncio.to_thread`.

Pools do not pass context variables on, and have no hook for that. So RedBroker wraps `ThreadPoolExecutor.submit` for
the whole process, which also covers `map`, and `run_in_executor` in each event loop. The work gets only RedBroker's own
variables: the program and its libraries may keep state in those of a pool's thread.

A `threading.Thread` belongs to no call. One that a call starts may work for others at once, and their sends must not be
rolled back with that call. Only its end shows whose it was: if it has sent or written, and has ended within a call
with a transaction, that is reported as an error.
"""

import contextvars
import functools
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any

from redbroker.app.sending.handler_call import CURRENT_CALL, IS_POOL_WORK, STARTED_THREAD, StartedThread
from redbroker.base.python_internals import preset_thread_variable

OWN_PREFIX = "redbroker_"
"""Begins the name of each of RedBroker's context variables."""


@functools.cache
def wrap_thread_pools() -> None:
    """Patch `ThreadPoolExecutor.submit`, once per process. Outside of handlers and jobs, it works as before."""
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @functools.wraps(submit)
    def submit_in_call(pool: ThreadPoolExecutor, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        call = CURRENT_CALL.get()
        if call is None or _runs_other_interpreters(pool):
            return submit(pool, work, *args, **kwargs)
        call.has_pool_work = True
        own_variables: dict[ContextVar[Any], Any] = {IS_POOL_WORK: True}
        other_variables = contextvars.Context()
        for variable, value in contextvars.copy_context().items():
            if variable.name.startswith(OWN_PREFIX):
                own_variables[variable] = value
            else:
                other_variables.run(variable.set, value)
        # With `thread_inherit_context`, a thread that the pool starts now would otherwise stay in this call for ever.
        return other_variables.run(submit, pool, _bind_variables(work, own_variables), *args, **kwargs)

    ThreadPoolExecutor.submit = submit_in_call  # type: ignore[method-assign,assignment]


@functools.cache
def watch_started_threads() -> None:
    """Patch `Thread.start`, once per process, so that a call with a transaction knows its `started_threads`."""
    start = threading.Thread.start

    @functools.wraps(start)
    def start_in_call(thread: threading.Thread) -> None:
        call = CURRENT_CALL.get()
        if call is not None and call.has_transaction and not call.has_ended:
            started = StartedThread(thread, call.outbox_sends, reports=set())
            preset_thread_variable(thread, STARTED_THREAD, started)
            if call.started_threads is None:
                call.started_threads = []
            call.started_threads.append(started)
        start(thread)

    threading.Thread.start = start_in_call  # type: ignore[method-assign,assignment]


def _bind_variables(work: Callable[..., Any], variables: dict[ContextVar[Any], Any]) -> Callable[..., Any]:
    """Return a function that calls `work` with these variables set, and then leaves its thread without them."""

    def run_in_call(*args: Any, **kwargs: Any) -> Any:
        tokens = [variable.set(value) for variable, value in variables.items()]
        try:
            return work(*args, **kwargs)
        finally:
            for token in tokens:
                token.var.reset(token)

    return run_in_call


def _runs_other_interpreters(pool: ThreadPoolExecutor) -> bool:
    """Return whether this is an `InterpreterPoolExecutor`, which pickles its work. Few programs import that class."""
    module = sys.modules.get("concurrent.futures.interpreter")
    return module is not None and isinstance(pool, module.InterpreterPoolExecutor)
