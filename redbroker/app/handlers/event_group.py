"""The handlers of one group for the types of events in one topic. Together they are one subscription."""

from __future__ import annotations

from collections.abc import Callable
from types import NoneType
from typing import TYPE_CHECKING, Any, TypeVar, overload

from redbroker.app.calls.handler import Handler
from redbroker.app.values.value_types import differs, text_of
from redbroker.base.callables import is_wrapped

if TYPE_CHECKING:
    from redbroker.app.calls.context import Context
    from redbroker.app.calls.handler_types import Decorator
    from redbroker.app.values.event_types import EventTypes

E = TypeVar("E")


class EventGroup:
    """A group with a handler for each type of event. `TypedTopic.group` creates it. See docs/guides/events.md."""

    def __init__(self, types: EventTypes, before_handler: Callable[[EventGroup], None]) -> None:
        self._types = types
        self._before_handler = before_handler
        self._handlers: dict[Any, Callable[..., Any]] = {}

    @overload
    def on(self, kind: type[E], /) -> Decorator[E, Context]: ...
    @overload
    def on(self, kind: None, /) -> Decorator[None, Context]: ...
    def on(self, kind: Any, /) -> Any:
        """Register the handler for one member of the topic's union, or with None for records without a value.

        For several types, repeat the decorator. The handler is called as one of `TypedTopic.subscribe`.
        """
        if kind is not None and kind not in self._types.members:
            known = ", ".join(map(text_of, self._types.members))
            raise TypeError(f"{text_of(kind)} is not a type of this topic. Fix: call on(…) with one of {known}.")
        member = kind or NoneType
        name = text_of(kind)

        def register(function: Callable[..., Any]) -> Callable[..., Any]:
            handler = Handler(function)
            if member in self._handlers:
                raise ValueError(f"The group has a handler for {name} already. Fix: use another group.")
            if differs(member, handler.value_type) and not is_wrapped(function):
                raise TypeError(f"{handler.name} takes {text_of(handler.value_type)}. Fix: annotate it with {name}.")
            self._before_handler(self)
            self._handlers[member] = function
            return function

        return register
