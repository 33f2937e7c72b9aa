"""Refuses an `application_id` under which the streams would repeat results, or take records from a handler."""

from collections import Counter
from typing import TYPE_CHECKING

from redbroker.app.calls.shared_name import build_shared_name_error
from redbroker.base.command_lines import format_command
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.consumer_group import ConsumerGroup
from redbroker.features.streams.state.description import Application, read_application
from redbroker.features.streams.storage.applications import Applications

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.streams.declare.topology import Topology


async def refuse_changed_id(engine: Engine, new: Application) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if the same streams have run under another id, and would send their results again.

    Call it for an application without a stored description, and before one is stored.
    """
    outputs = _list_outputs(new)
    if not outputs:
        return
    applications = Applications(engine.storage, engine.durability, engine.settings.key_prefix)
    for old_id, description in (await applications.all()).items():
        try:
            old = read_application(old_id, description)
        except KafkaError:  # a later version has stored it
            continue
        is_namesake = old_id != new.id and _count_operations(old) == _count_operations(new)
        if is_namesake and await engine.offsets.fetch(old_id):
            raise KafkaError(
                ErrorCode.STREAMS_INVALID_TOPOLOGY,
                f"The application {new.id} does not start: it is new, but the same streams have run as {old_id}. It"
                f" would begin without their state, and send their results to {', '.join(outputs)} again. Fix: keep"
                f" application_id={old_id!r}. To begin anew, send the results to other topics, or stop that application"
                f" and run `{format_command('streams delete', old_id)}`.",
            )


async def refuse_shared_name(engine: Engine, application_id: str, topology: Topology) -> None:
    """Raise INVALID_REQUEST if a running handler reads a source topic in a group with the name of the application."""
    group = await engine.groups.get(application_id)
    if not isinstance(group, ConsumerGroup):
        return
    handled_topics: set[str] = set()
    for member in group.members.values():
        if member.pattern:  # a subscription has one for its retry topics
            handled_topics.update(member.topics)
    if shared_topics := handled_topics & topology.sources.keys():
        raise build_shared_name_error(application_id, min(shared_topics), "a group")


def _list_outputs(application: Application) -> list[str]:
    """Return the topics that get the results of an application."""
    sink_topics = {operation.topic for operation in application.operations() if operation.operation == "sink"}
    return sorted(topic or "its topics" for topic in sink_topics - _list_internal_topics(application))


def _count_operations(application: Application) -> Counter[tuple[str, str | None, str]]:
    """Count the operations by what does not depend on the id: their kind, their topic, and their functions."""
    internal_topics = _list_internal_topics(application)
    return Counter(
        (operation.operation, operation.topic, operation.code)
        for operation in application.operations()
        if operation.topic not in internal_topics
    )


def _list_internal_topics(application: Application) -> set[str]:
    return {topic for part in application.parts for topic in part.internal}
