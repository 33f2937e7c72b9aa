"""Lists what the jobs of a queue can have, and what its functions accept."""

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from redbroker.app.declarations.listing import Declaration, declare_sent_types, declare_type
from redbroker.app.shapes.describe import describe_arguments

if TYPE_CHECKING:
    from redbroker.app.declarations.typed_topic import TypedTopic
    from redbroker.engine.reports.declarations import Role
    from redbroker.features.jobs.app.function import JobFunction
    from redbroker.features.jobs.app.queue import Queue


def iterate_queue(queue: Queue[Any]) -> Iterator[Declaration]:
    """Yield the declarations of a queue: for each job function, or else for the type of its values."""
    evidence = "a schedule" if queue.schedules else ""
    for function in queue._job_functions:
        yield replace(_declare_function("send", function, group=""), evidence=evidence)
        yield _declare_function("read", function, group=queue.name)
    if queue._job_functions:
        return
    topic = cast("TypedTopic[Any, Any]", queue.options.topic)
    for declaration in declare_sent_types(topic):
        yield replace(declaration, is_queue=True, evidence=evidence)
    if queue.workers:
        yield replace(declare_type("read", topic, group=queue.name), is_queue=True)


def _declare_function(role: Role, function: JobFunction[..., Any, Any], group: str) -> Declaration:
    return Declaration(
        role=role,
        topic=function.queue.name,
        group=group,
        name=function.name,
        shape=describe_arguments(function.name, lambda: function.signature.stored_parameters, writes=role == "send"),
        tag_field="function",
        tags=(function.name,),
        is_queue=True,
    )
