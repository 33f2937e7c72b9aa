"""Lists what the jobs of a queue can have, what its functions accept, and what they reply."""

from collections.abc import Iterator
from dataclasses import replace
from types import NoneType
from typing import TYPE_CHECKING, Any, cast

from redbroker.app.declarations.listing import Declaration, declare_sent_types, declare_type
from redbroker.app.declarations.parts import RAW_KEY, Part, declare_reply
from redbroker.app.declarations.type_addresses import format_type_address
from redbroker.app.shapes.describe import describe_arguments, describe_attributes
from redbroker.base.callables import resolve_signature
from redbroker.features.jobs.app.worker import ONLY

if TYPE_CHECKING:
    from redbroker.app.declarations.typed_topic import TypedTopic
    from redbroker.engine.reports.declarations import Role
    from redbroker.features.jobs.app.function import JobFunction
    from redbroker.features.jobs.app.queue import Queue


def iterate_queue(queue: Queue[Any]) -> Iterator[Declaration]:
    """Yield the declarations of a queue: for each job function, or else for the type of its values."""
    for function in queue._job_functions:
        yield _add_caller_parts(_declare_function("send", function, group=""), queue, function.name)
        yield _add_worker_parts(_declare_function("read", function, group=queue.name), queue, function.name)
    if queue._job_functions:
        return
    topic = cast("TypedTopic[Any, Any]", queue.options.topic)
    for declaration in declare_sent_types(topic):
        yield _add_caller_parts(replace(declaration, is_queue=True), queue, ONLY)
    if queue.workers:
        yield _add_worker_parts(replace(declare_type("read", topic, group=queue.name), is_queue=True), queue, ONLY)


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
        parts=(RAW_KEY,),
    )


def _add_caller_parts(declaration: Declaration, queue: Queue[Any], function: str) -> Declaration:
    """Add the answers that a sender knows, and each type with which this process has read a reply or a result."""
    replies = []
    for name, reply in list(queue._reply_types):  # another thread may add one
        if name == function and reply is None:
            replies.append(declare_reply(queue.result_type(function), writes=False))
        elif name == function:
            replies.append(declare_reply(reply, writes=False, address=format_type_address(reply)))
    replies.sort(key=lambda part: part.address)
    evidence = ""
    if queue.schedules:
        evidence = "a schedule"
    elif replies:
        evidence = "a reply"
    answers = _declare_answers(queue, function, writes=False)
    return replace(declaration, evidence=evidence, parts=(*declaration.parts, *replies, *answers))


def _add_worker_parts(declaration: Declaration, queue: Queue[Any], function: str) -> Declaration:
    """Add what a function returns, and the answers that it can raise."""
    result_type = queue.result_type(function)
    target = queue._find_target(function)  # None for a queue of Django's tasks, which is listed as a whole
    if target is not None and resolve_signature(target.function).return_annotation in (None, NoneType):
        result_type = NoneType
    answers = _declare_answers(queue, function, writes=True)
    return replace(declaration, parts=(*declaration.parts, declare_reply(result_type, writes=True), *answers))


def _declare_answers(queue: Queue[Any], function: str, *, writes: bool) -> Iterator[Part]:
    """Yield a part for each class in `answers`. A caller knows a raised one also by a base class that is an answer."""
    target = queue._find_target(function)
    answers = queue.options.answers if target is None else target.answers
    for answer in answers:
        classes = [base for base in answer.__mro__ if issubclass(base, answers)] if writes else [answer]
        names = tuple(base.__name__ for base in classes)
        yield Part("answer", answer.__name__, describe_attributes(answer, writes=writes), names=names)
