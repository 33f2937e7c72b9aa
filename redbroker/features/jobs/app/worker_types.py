"""For type checkers: `Queue.worker` accepts only functions for the values of its queue, and keeps their type.

`app/calls/handler_types.py` explains how.
"""

from collections.abc import Callable, Mapping
from typing import Any, Never, overload

from redbroker.app.calls.handler_types import Decorator, Takes
from redbroker.base.durations import Duration
from redbroker.features.jobs.app.worker import JobInbox
from redbroker.features.jobs.rules.option_levels import INHERITED, Inherited


class UnchangedWorker[V, C]:
    """For type checkers: the half of `Queue.worker` that keeps the type of the function, and checks the options."""

    @overload
    def __call__[H: Callable[..., Any]](self, function: H, /) -> H: ...
    @overload
    def __call__(
        self,
        /,
        *,
        concurrency: int = ...,
        timeout_s: Duration | Inherited | None = INHERITED,
        drain_s: Duration = ...,
        own_process: bool | Inherited = INHERITED,
        on_failure: Callable[[C, Any, Exception], object] | None = None,
        soft_timeout_s: Duration | Inherited | None = INHERITED,
        inbox: JobInbox | None = None,
    ) -> Decorator[V, C]: ...
    def __call__(self, *function: Any, **arguments: Any) -> Any: ...


class ForJobs[V, C]:
    """For type checkers: the half of `Queue.worker` that checks that the function takes a value V.

    It is used in a union with `UnchangedWorker`. It accepts any options, because that class checks them.
    """

    @overload
    def __call__(self, function: Takes[V, C], /) -> Never: ...
    @overload
    def __call__[M: Mapping[str, Any]](self: ForJobs[dict[Any, Any], C], function: Takes[M, C], /) -> Never: ...
    @overload
    def __call__(self, /, **arguments: Any) -> Decorator[V, C]: ...
    def __call__(self, /, *function: Any, **arguments: Any) -> Any: ...


class WorkerDecorator[V, C]:
    """`Queue.worker`, which is a decorator with or without parentheses."""

    __call__: UnchangedWorker[V, C] | ForJobs[V, C]
