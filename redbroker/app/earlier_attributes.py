"""The attributes that `RedBroker` had in version 0.7.0. Programs can still read them; editors do not suggest them."""

import warnings
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from redbroker.app.hosting.host import Host
    from redbroker.engine.interface import ClientEngine


class NotRunningError(RuntimeError, AttributeError):
    """The app has no engine, because it does not run.

    Programs of 0.7.0 catch RuntimeError. Those of 0.8.0, which lacks the attribute, expect that `hasattr` is False.
    """


class EarlierAttribute(NamedTuple):
    """How to read an attribute from the host of an app. If it has a `successor`, reading it warns."""

    read: Callable[[Host], Any]
    successor: str | None = None


def get_engine(host: Host) -> ClientEngine:
    """Return the engine of the running app. Raises `NotRunningError` if the app does not run."""
    from redbroker.app.sending.app_loop import NOT_RUNNING  # otherwise importing `RedBroker` would load the clients

    sender = host.declared.sender
    if sender.instance is None:
        raise NotRunningError(NOT_RUNNING)
    return sender.engine


def build_attributes() -> Mapping[str, EarlierAttribute]:
    """Return the attributes by name. It is a function, because mypy cannot check these lambdas outside of one."""
    return {
        # What the app has declared
        "add": EarlierAttribute(lambda host: host.declared.add_subscription, "topic.subscribe(…)"),
        "config": EarlierAttribute(lambda host: host.config),
        "hooks": EarlierAttribute(lambda host: host.declared.hooks),
        "schemas": EarlierAttribute(lambda host: host.declared.sender.schemas),
        "serdes": EarlierAttribute(lambda host: host.declared.sender.app._streams.serdes),
        "subscriptions": EarlierAttribute(lambda host: host.declared.subscriptions),
        # Its state
        "clock": EarlierAttribute(lambda host: host.declared.sender.clock),
        "engine": EarlierAttribute(get_engine, "Admin(app.connection), or t.engine in a test"),
        "failure": EarlierAttribute(lambda host: host.instance.failure, 'app.health()["failure"]'),
        "is_running": EarlierAttribute(lambda host: host.instance.is_running),
        "only_queues": EarlierAttribute(lambda host: host.instance.only_queues if host.calls.claimed_loop else None),
        "runners": EarlierAttribute(lambda host: host.instance.runners, "app.health()"),
        "running": EarlierAttribute(lambda host: host.instance.handlers, 'app.health()["subscriptions"]'),
        "streams": EarlierAttribute(lambda host: host.instance.streams, 'app.health()["streams"]'),
        "under_test": EarlierAttribute(lambda host: host.under_test),
        "working": EarlierAttribute(lambda host: host.instance.jobs, 'app.health()["queues"]'),
        # Threads and processes
        "calls": EarlierAttribute(lambda host: host.calls),
        "forget_parent": EarlierAttribute(lambda host: host.forget_parent),
        "loop": EarlierAttribute(lambda host: host.calls.loop),
        "thread": EarlierAttribute(lambda host: host.calls.thread if host.calls.thread.has_begun else None),
        # Sending
        "encode": EarlierAttribute(lambda host: host.declared.sender.encode),
        "encode_bytes": EarlierAttribute(lambda host: host.declared.sender.encode_bytes),
        "existing_topic": EarlierAttribute(lambda host: host.declared.sender.ensure_topic),
        "only_sending": EarlierAttribute(lambda host: host.only_sending, "app.sending()"),
        "results": EarlierAttribute(lambda host: host.declared.sender.results),
        "store": EarlierAttribute(lambda host: host.declared.sender.store, "app.send_bytes(…)"),
        "to_bytes": EarlierAttribute(lambda host: host.declared.to_bytes),
    }


ATTRIBUTES = build_attributes()


class EarlierAttributes:
    """The base class that gives `RedBroker` its earlier attributes.

    They are not properties, because a program of 0.8.0 may use these names for its own: `app.engine = create_engine()`.
    """

    _host: Host

    if not TYPE_CHECKING:  # otherwise type checkers would accept each misspelt attribute of the app

        def __getattr__(self, name: str) -> Any:
            """Return an earlier attribute, with a DeprecationWarning if it has a successor."""
            attribute = ATTRIBUTES.get(name)
            if attribute is None:
                return object.__getattribute__(self, name)  # raises the usual error, or that of a property
            if attribute.successor is not None:
                message = f"app.{name} is deprecated, but it continues to work. Fix: use {attribute.successor}."
                warnings.warn(message, DeprecationWarning, stacklevel=2)
            return attribute.read(self._host)
