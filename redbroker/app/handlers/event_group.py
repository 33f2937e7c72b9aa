"""The handlers of one group for the types of events in one topic. Together they are one subscription."""

from collections.abc import Callable
from types import NoneType
from typing import TYPE_CHECKING, Any, overload

from redbroker.app.calls.handler import Handler
from redbroker.app.values.value_types import differs, format_type
from redbroker.base.callables import is_decorated
from redbroker.base.type_aliases import resolve_aliases

if TYPE_CHECKING:
    from redbroker.app.calls.context import Context
    from redbroker.app.calls.handler_types import Decorator
    from redbroker.app.values.event_types import EventTypes


class EventGroup:
    """A consumer group with a handler for each type of event in one topic. `topic.group(…)` returns it.

    Events of a type without a handler are skipped. `redbroker group resend-skipped` gives them to a handler that is
    added later. See docs/guides/events.md.
    """

    def __init__(self, types: EventTypes, before_handler: Callable[[EventGroup, Callable[..., Any]], None]) -> None:
        self._types = types
        self._before_handler = before_handler
        self._handlers: dict[Any, Callable[..., Any]] = {}

    @overload
    def on[E](self, kind: type[E], /) -> Decorator[E, Context]: ...
    @overload
    def on(self, kind: None, /) -> Decorator[None, Context]: ...
    def on(self, kind: Any, /) -> Any:
        """Return a decorator that registers the handler for one member of the topic's union of types.

        @billing.on(Paid)
        async def bill(event: Paid, ctx: Context) -> None: ...

        `on(None)` is for records without a value. For several types, repeat the decorator. The handler is called with
        the event, and with a `Context` if it has a parameter for one.

        Raises TypeError if the topic does not have this type, or if the handler is annotated with another one. Raises
        ValueError if the group has a handler for it already, and RuntimeError if the app is running.
        """
        kind = resolve_aliases(kind)
        if kind is not None and kind not in self._types.members:
            type_names = ", ".join(map(format_type, self._types.members))
            raise TypeError(
                f"{format_type(kind)} is not a type of this topic. Fix: call on(…) with one of {type_names}."
            )
        member = kind or NoneType
        name = format_type(kind)

        def register(function: Callable[..., Any]) -> Callable[..., Any]:
            handler = Handler(function)
            if member in self._handlers:
                raise ValueError(f"The group has a handler for {name} already. Fix: use another group.")
            if differs(member, handler.value_type) and not is_decorated(function):
                raise TypeError(
                    f"{handler.name} takes {format_type(handler.value_type)}. Fix: annotate it with {name}."
                )
            self._before_handler(self, function)
            self._handlers[member] = function
            return function

        return register
