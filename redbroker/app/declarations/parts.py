"""Describes what travels beside the value of a record or job: its key, and the reply or answer that comes back."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, get_args, get_origin

from redbroker.app.shapes.describe import describe_read, describe_reply, describe_written
from redbroker.app.shapes.shape import Shape, make_unknown_shape
from redbroker.app.values.value_types import format_type
from redbroker.client.values.windowed_key import WindowedKey

if TYPE_CHECKING:
    from redbroker.app.declarations.typed_topic import TypedTopic
    from redbroker.app.values.encoding import Encoding
    from redbroker.engine.reports.declarations import PartKind

UNTYPED_REPLIES = (Any, object, dict, dict[str, Any], list)


@dataclass(frozen=True)
class Part:
    """The type of a key, a reply or an answer, as one side writes or reads it.

    shape         None for the kinds without a type. Of a windowed key, it is that of the key within it
    names         of an answer: the names of the classes by which a caller can know it
    address       of a caller's reply: where its code has the type of `reply=`. Empty for the function's annotation
    is_inherited  it is from an earlier version of the service, because this one has not read such a reply yet
    """

    kind: PartKind
    name: str = ""
    shape: Shape | None = None
    names: tuple[str, ...] = ()
    address: str = ""
    is_inherited: bool = False


RAW_KEY = Part("raw_key")


def explain_encoding(encoding: Encoding) -> str:
    """Return why a declared type does not say which bytes are stored. Empty if it does."""
    if encoding.schema is not None:
        return "it uses a schema registry, which checks its own rules"
    if encoding.serializer or encoding.deserializer:
        return "it has its own serializer or deserializer"
    return ""


def declare_key(topic: TypedTopic[Any, Any], *, writes: bool) -> Part:
    """Return the keys that a sender can write to a topic, or those that a reader accepts."""
    key_type, _ = topic.types
    encoding, _ = topic._encodings
    if reason := explain_encoding(encoding):
        return Part("custom_key", shape=make_unknown_shape(reason))
    if key_type is bytes:
        return RAW_KEY
    describe = describe_written if writes else describe_read
    if WindowedKey in (key_type, get_origin(key_type)):
        [inner_type] = get_args(key_type) or [str]
        return Part("windowed_key", format_type(key_type), describe(inner_type))
    return Part("key", format_type(key_type), describe(key_type))


def declare_reply(reply_type: Any, *, writes: bool, address: str = "") -> Part:
    """Return what a function with this result type can return, or what a caller with it accepts."""
    if reply_type in UNTYPED_REPLIES:
        return Part("raw_reply", address=address)
    return Part("reply", format_type(reply_type), describe_reply(reply_type, writes=writes), address=address)
