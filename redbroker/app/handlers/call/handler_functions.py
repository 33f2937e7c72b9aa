"""Makes the user's functions of one subscription callable, and finds the one for a record."""

from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import Any

from redbroker.app.calls.chain import Chain
from redbroker.app.calls.handler import Handler
from redbroker.app.calls.labels import format_function_names
from redbroker.app.handlers.event_group import EventGroup
from redbroker.app.handlers.subscription import Subscription
from redbroker.base.types import format_record_position
from redbroker.client.errors import DeserializationError
from redbroker.client.types import ConsumerRecord


class HandlerFunctions:
    """A `Handler` for each function of a subscription. Only an `EventGroup` has more than one function."""

    def __init__(self, subscription: Subscription, chain: Chain) -> None:
        self._subscription = subscription
        functions = {id(function): function for function in subscription.functions.values()}
        # Types that share a function share its handler, because an outage concerns the function.
        handlers = {key: _create_handler(function, subscription, chain) for key, function in functions.items()}
        self.by_type = {event_type: handlers[id(function)] for event_type, function in subscription.functions.items()}
        """The handler for each type of event, with the keys of `Subscription.functions`."""
        self.names: Mapping[Hashable, str] = {
            handlers[key]: format_function_names([function]) for key, function in functions.items()
        }
        """The name of each handler's function, for log lines and the list of problems."""
        self.first = next(iter(self.by_type.values()))
        """The only handler, or the first one of an `EventGroup`. All handlers share one pool of threads."""

    def find(self, record: ConsumerRecord) -> Handler | None:
        """Return the handler for a record. In an event group, that is None if it has none, or cannot be decoded now."""
        if not isinstance(self._subscription.handler, EventGroup):
            return self.first
        try:
            event_type, _ = decode_with_type(self._subscription, record)
        except Exception:
            return None
        return self.by_type.get(event_type)

    def format_names(self, handlers: Iterable[Hashable]) -> str:
        """Return the names of the functions of these handlers, each once, with commas between them."""
        return ", ".join(dict.fromkeys(self.names[handler] for handler in handlers))


def _create_handler(function: Callable[..., Any], subscription: Subscription, chain: Chain) -> Handler:
    """Return the `Handler` for a function.

    The option `inbox` wraps it in a database transaction that skips duplicates, and that sends its result to `to`.
    """
    inbox = subscription.options["inbox"]
    if inbox is not None:
        function = inbox._wrap_handler(function, subscription.options["to"], is_batch=subscription.batch is not None)
    handler = chain.create_handler(function, subscription.timeout_s, subscription.context_class)
    handler.may_run_again = True  # if it fails because Redis refuses a send, its record waits and uses no attempt
    return handler


def decode_with_type(subscription: Subscription, record: ConsumerRecord) -> tuple[Any, ConsumerRecord]:
    """Return the type of event, and the decoded record.

    The type is `Any`, except in an `EventGroup`, which has a function for each type that it handles. Its records of
    other types may stay undecoded.

    `sys.exit()` or a `CancelledError` in a deserializer becomes a `DeserializationError`, so it fails only the record.
    """
    try:
        if isinstance(subscription.handler, EventGroup):
            keeps_undecodable = subscription.undecodable_policy == "dead-letter"
            return subscription.handler._types.read(record, subscription.functions, keeps_undecodable=keeps_undecodable)
        return Any, subscription.topic.decode(record)
    except Exception, KeyboardInterrupt:  # only keeps these out of the next clause
        raise
    except BaseException as error:
        name = format_record_position(record.topic, record.partition, record.offset)
        raise DeserializationError(f"A deserializer raised {error!r}, so {name} cannot be decoded.", record) from error
