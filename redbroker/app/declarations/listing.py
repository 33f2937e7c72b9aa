"""Lists what an app sends and reads, with the shape of each type. Only a process that declares them imports this."""

import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from types import NoneType
from typing import TYPE_CHECKING, Annotated, Any, NewType, Union, get_args, get_origin

from pydantic import Discriminator, Tag

from redbroker.app.declarations.parts import Part, declare_key, explain_encoding
from redbroker.app.shapes.describe import describe_read, describe_written
from redbroker.app.shapes.shape import Shape
from redbroker.app.values.tag_fields import find_tag_field
from redbroker.app.values.value_types import format_type, members_of
from redbroker.base.types import BROADCAST
from redbroker.engine.reports.declarations import Role

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.declarations.typed_topic import TypedTopic
    from redbroker.app.handlers.subscription import Subscription

OPEN_TYPES = (Any, object, bytes, dict, dict[str, Any])


@dataclass(frozen=True)
class Declaration:
    """One type that an app reads from a topic or queue, or could send to it.

    role        an app has "send" for each topic that it declares. Only `evidence` shows that it does send there
    group       of a reader; for a queue, its name; for broadcast handlers, `BROADCAST`. Empty for a sender
    name        of the type or the job function, for people
    shape       of a value, or of the arguments of a job function. If it is None, `reason` says why
    tag_field   the field that names the type of a record. It is "function" for a job function
    tags        the values of that field. A reader without tags gets every record; one with tags only those
    evidence    what in the code shows that the app sends: "to=", "a schedule", "a reply" or "a stream". Else empty
    inbox_ms    how long the inbox of a reader remembers an event; 0 without an inbox
    parts       its key, and for a queue its replies and answers. Empty if a process of 0.12.0 has stored it
    """

    role: Role
    topic: str
    group: str
    name: str
    shape: Shape | None
    reason: str = ""
    tag_field: str = ""
    tags: tuple[str, ...] = ()
    is_queue: bool = False
    evidence: str = ""
    inbox_ms: int = 0
    parts: tuple[Part, ...] = ()


class EventDescriber:
    """Describes the types of events of one topic. It does that once for each type, however many groups read it."""

    def __init__(self, topic: TypedTopic[Any, Any]) -> None:
        self._topic = topic
        self._tag_field, self.tags_by_member = _find_tags(topic)
        self._declarations: dict[tuple[Role, Any], Declaration] = {}

    @functools.cached_property
    def _hooked_members(self) -> dict[Any, Any]:
        return _keep_hooks(self._topic.value_type)

    def declare(self, role: Role, member: Any) -> Declaration:
        """Return the declaration for one member of the topic's union, with its tags and without a group."""
        if (role, member) not in self._declarations:
            tags = tuple(self.tags_by_member.get(member, ()))
            declaration = _declare(role, self._topic, format_type(member), self._hooked_members[member])
            self._declarations[role, member] = replace(
                declaration, tag_field=self._tag_field if tags else "", tags=tags
            )
        return self._declarations[role, member]


def list_declarations(app: Any) -> list[Declaration]:
    """Return what a `RedBroker` reads, and what it could send. It needs no connection."""
    return list(iterate_declarations(app._declared))


def iterate_declarations(declared: Declarations) -> Iterator[Declaration]:
    """Yield a declaration for each type that the app reads or may send. `redbroker check` compares them.

    They come one by one, so that an event loop can do other work between large types. Each declared topic counts as one
    that the app may send to. `evidence` names what shows that it really does: a handler's `to=`, or a stream.
    """
    result_topics = [subscription.options["to"] for subscription in declared.subscriptions]
    evidence = {name: "to=" for name in result_topics if name}
    if declared.streams is not None:
        sources, sinks = declared.streams.list_outer_topics()
        evidence |= dict.fromkeys(sinks, "a stream")
        for name in sources:
            if name in declared.topics:
                yield declare_type("read", declared.topics[name], group=declared.application_id)
    queue_topics = {name for queue in declared.queues.values() for name in queue.options.topics}
    for name, topic in list(declared.topics.items()):
        if name not in queue_topics:
            for declaration in declare_sent_types(topic):
                yield replace(declaration, evidence=evidence.get(name, ""))
    for name, kind in evidence.items():
        if name not in declared.topics:
            yield Declaration("send", name, "", "", None, "it does not declare the topic", evidence=kind)
    get_describer = functools.cache(EventDescriber)
    for subscription in declared.subscriptions:
        inbox = subscription.options["inbox"]
        inboxes = declared.inboxes if inbox is None else [inbox]  # without the option, its handler may call `is_new`
        inbox_ms = min((candidate._keep_ms for candidate in inboxes), default=0)
        for declaration in _declare_read_types(declared.topics[subscription.topic.name], subscription, get_describer):
            yield replace(declaration, inbox_ms=inbox_ms)
    for name in declared.broadcasts:
        yield declare_type("read", declared.topics[name], group=BROADCAST)
    if declared.jobs is not None:
        for declaration in declared.jobs.iterate_declarations():
            if declaration.role == "send" and declaration.topic in evidence:
                declaration = replace(declaration, evidence=evidence[declaration.topic])
            yield declaration


def _declare_read_types(
    topic: TypedTopic[Any, Any],
    subscription: Subscription,
    get_describer: Callable[[TypedTopic[Any, Any]], EventDescriber],
) -> Iterator[Declaration]:
    """Yield a declaration for each type of event that has a handler of its own, or one for all values of the topic."""
    if Any in subscription.functions:
        yield declare_type("read", topic, group=subscription.group)
    members = [member for member in subscription.functions if member not in (Any, NoneType)]
    for member in members:
        yield replace(get_describer(topic).declare("read", member), group=subscription.group)


def declare_sent_types(topic: TypedTopic[Any, Any]) -> Iterator[Declaration]:
    """Yield a declaration for each type of event if they have tags, and otherwise one for all values of the topic."""
    describer = EventDescriber(topic)
    if not describer.tags_by_member:
        yield declare_type("send", topic)
    for member in describer.tags_by_member:
        yield describer.declare("send", member)


def declare_type(role: Role, topic: TypedTopic[Any, Any], *, group: str = "") -> Declaration:
    """Return the declaration for all values of a topic."""
    declaration = _declare(role, topic, format_type(topic.value_type), topic.value_type)
    return replace(declaration, group=group)


def _declare(role: Role, topic: TypedTopic[Any, Any], name: str, value_type: Any) -> Declaration:
    reason = _explain_missing_shape(topic)
    return Declaration(
        role=role,
        topic=topic.name,
        group="",
        name=name,
        shape=None if reason else describe(role, value_type),
        reason=reason,
        parts=(declare_key(topic, writes=role == "send"),),
    )


def _keep_hooks(union: Any) -> dict[Any, Any]:
    """Return for each member of a union its type with the validators and serializers that `Annotated` adds there."""
    if isinstance(union, NewType):
        return _keep_hooks(union.__supertype__)
    if get_origin(union) is Union:
        hooked_members: dict[Any, Any] = {}
        for part in reversed(get_args(union)):  # the first part with a member wins
            hooked_members |= _keep_hooks(part)
        return hooked_members
    if get_origin(union) is not Annotated:
        return {union: union}
    inner_type, *metadata = get_args(union)
    hooks = [item for item in metadata if _is_hook(item)]
    hooked_members = _keep_hooks(inner_type)
    if not hooks:
        return hooked_members
    return {member: Annotated[hooked_member, *hooks] for member, hooked_member in hooked_members.items()}


def _is_hook(metadata: object) -> bool:
    """Return whether metadata changes how pydantic reads or writes a value, and does not only choose its class."""
    return hasattr(metadata, "__get_pydantic_core_schema__") and not isinstance(metadata, Discriminator | Tag)


def describe(role: Role, annotation: Any) -> Shape:
    """Return what a sender can write for a type, or what a reader accepts."""
    return describe_written(annotation) if role == "send" else describe_read(annotation)


def _explain_missing_shape(topic: TypedTopic[Any, Any]) -> str:
    """Return why the type of a topic does not say what its records have. Empty if it does."""
    _, encoding = topic._encodings
    if reason := explain_encoding(encoding):
        return reason
    if topic.value_type in OPEN_TYPES:
        return "it declares no type with fields for the values"
    return ""


def list_members(topic: TypedTopic[Any, Any]) -> list[Any]:
    """Return the types of a topic's events in which tags are searched. Empty if they do not show what records have."""
    if _explain_missing_shape(topic):
        return []
    return [member for member in members_of(topic.value_type) if member is not NoneType]


def _find_tags(topic: TypedTopic[Any, Any]) -> tuple[str, dict[Any, list[str]]]:
    """Return the field that names the type of an event, and its values for each type. Empty without such a field."""
    members = list_members(topic)
    if not members:
        return "", {}
    try:
        keys, members_by_tag = find_tag_field(members)
    except Exception:  # a name in a type may be undefined. Its shape then says so
        return "", {}
    tags_by_member: dict[Any, list[str]] = {}
    for tag, member in members_by_tag.items():
        tags_by_member.setdefault(member, []).append(str(tag))
    return keys.read_alias, tags_by_member
