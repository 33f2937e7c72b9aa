"""The arguments of `@topic.subscribe(…)`, checked when the handler is registered."""

import re
from collections.abc import Callable, Mapping
from typing import Any, Literal, TypedDict

from redbroker.app.calls.context import Context
from redbroker.app.calls.handler import Handler, is_context_annotation
from redbroker.app.config import SubscriptionConfig
from redbroker.app.handlers.batch_context import BatchContext
from redbroker.app.handlers.event_group import EventGroup as EventGroup
from redbroker.app.handlers.handler_inbox import HandlerInbox as HandlerInbox
from redbroker.app.retries import UNLIMITED_ATTEMPTS, USUAL_ATTEMPTS_MAX, Retry, choose_handler_retry
from redbroker.app.topics.declared import DeclaredTopic
from redbroker.app.values.value_types import check_value_type
from redbroker.base.arguments import check_numbers, check_whole_number
from redbroker.base.callables import resolve_signature
from redbroker.base.durations import Duration, parse_time_limit_s, parse_wait_s, to_ms, to_seconds
from redbroker.base.retry_topics import (
    build_retry_pattern,
    choose_retry_topic,
    format_group_retry_topic,
    list_own_dead_letter_topics,
)
from redbroker.base.types import check_group_id
from redbroker.client.config import build_configs
from redbroker.engine.metadata.topic import check_topic_argument

Undecodable = Literal["raise", "skip", "dead-letter"]
CONCURRENCY_MAX = 1_000
BATCH_MAX = 10_000
DELIVERY_LIMIT = 5
"""Default of `delivery_limit` for a handler with `dlq`."""
BROADCAST_OPTIONS = ("timeout_s", "drain_s", "stuck_after_s")
DECLARED_GROUPS: dict[str, set[str]] = {}
"""By topic, the groups of all apps of this process. Those of one module have the same service name."""


class CommonOptions(TypedDict, total=False):
    """The options of `TypedTopic.subscribe` and `TypedTopic.group`, as editors and type checkers see them.

    To add one, declare it here. Then give it a default and a description in `subscribe`, and pass it on there:
    tests/app/declarations/test_typed_topic.py fails until that is done. `to`, `batch` and `batch_wait` are not here,
    because they change the type of the handler, so the overloads of `subscribe` name them.
    """

    formerly: str | Literal[False] | None
    whole_history: bool
    parallel_by_key: int
    concurrency: int | None
    timeout_s: Duration | None
    retry: Retry | None
    dlq: str | None
    delivery_limit: int | None
    fast_recovery: bool
    undecodable: Undecodable | None
    drain_s: Duration
    stuck_after_s: Duration
    exactly_once: bool
    inbox: HandlerInbox | None


class SubscribeOptions(CommonOptions, total=False):
    """The options that a subscription keeps. `to` is the name of the topic."""

    to: str | None


def check_broadcast(arguments: Mapping[str, Any], defaults: Mapping[str, Any]) -> None:
    """Raise TypeError if `subscribe(broadcast=True)` has got another argument than `BROADCAST_OPTIONS`."""
    for name, value in arguments.items():
        is_given = name not in defaults or value != defaults[name]
        if is_given and name not in BROADCAST_OPTIONS:
            raise TypeError(
                f"{name} cannot be combined with broadcast=True, which has no group, and takes only"
                f" {', '.join(BROADCAST_OPTIONS)}. Fix: remove {name}, or replace broadcast=True by a group."
            )


class Subscription:
    """A handler and how it is called. The constructor raises ValueError, TypeError or KafkaError for a wrong option.

    options   all options as the user has passed them, or their defaults. Attributes have the durations as numbers
    settings  of the consumer
    """

    def __init__(
        self,
        topic: DeclaredTopic,
        group: str,
        handler: Callable[..., Any] | EventGroup,
        *,
        options: SubscribeOptions,
        batch: int | None,
        batch_wait: Duration | None,
        settings: Mapping[str, Any],
    ) -> None:
        self.topic = topic
        self.group = group
        self.earlier_groups: list[str] = []
        """The names of the group before its renames, for inboxes. See `set_earlier_groups`."""
        self.first_group = group
        """The name before all renames. The ids of what a handler with an inbox sends follow from it."""
        self.reserved_group: str | None = None
        """The former name, while it may continue after a rollback. An inbox then records events for it, too."""
        self.other_groups: list[str] = []
        """The other groups with which the app reads the topic, and their former names."""
        self.handler = handler
        self.options = options
        self.inbox = options["inbox"]
        """The inbox whose database the group follows if it `uses_inbox`. See `Declarations.choose_inboxes`."""
        self.uses_inbox = self.inbox is not None
        """Without the option, this turns true when the handler calls `is_new`, or a commit shows that it has."""
        self.settings = settings
        self.timeout_s = parse_time_limit_s(options["timeout_s"])
        self.drain_s = parse_wait_s("drain_s", options["drain_s"])
        self.stuck_after_s = to_seconds("stuck_after_s", options["stuck_after_s"], above_zero=True)
        self.batch_wait_ms = None if batch_wait is None else to_ms("batch_wait", batch_wait)
        self._check_undecodable()
        self._check_names()
        self._check_limits()
        self.batch = self._check_batch(batch)
        self.check_handler()
        self._check_retry_and_dlq()
        self.retry = choose_handler_retry(options["retry"], has_dlq=self.dlq is not None)
        """The policy that is in effect. Unlike the option, it leaves neither `attempts` nor `keep_order` open."""
        self._check_fast_recovery()
        self._check_inbox()
        self._check_settings()
        if options["whole_history"]:
            self._begin_at_start()

    def set_earlier_groups(self, names: list[str], first_name: str, *, is_former_reserved: bool) -> None:
        """Store what a run has found out at its start: the group's earlier names, and whether `formerly` is reserved.

        An inbox reads them here, because it knows the declarations of the app, and not its runners.
        """
        self.earlier_groups = names
        self.first_group = first_name
        self.reserved_group = self.formerly if is_former_reserved else None

    def add_other_groups(self, names: list[str]) -> None:
        """Note the names of another group with which the app reads the topic. They are no earlier ones of this one."""
        self.other_groups += names

    def note_declared(self) -> None:
        """Add the names of the group to `DECLARED_GROUPS`."""
        DECLARED_GROUPS.setdefault(self.topic.name, set()).update(self.group_names)

    def _check_undecodable(self) -> None:
        """Raise if `undecodable` is no known policy."""
        undecodable = self.options["undecodable"]
        if undecodable not in (None, "raise", "skip", "dead-letter"):
            raise ValueError(f"undecodable = {undecodable!r} is wrong: raise, skip or dead-letter.")

    def _check_names(self) -> None:
        """Raise if the name of the group, or of the topic `dlq` or `to`, is invalid."""
        if not isinstance(self.group, str):
            raise TypeError(f'group = {self.group!r} is wrong: it is a string, as in group="billing".')
        check_group_id(self.group)
        formerly = self.options["formerly"]
        if formerly is not None and formerly is not False:
            if not isinstance(formerly, str):
                raise TypeError(f'formerly = {formerly!r} is wrong: it is the last name, as in formerly="billing".')
            check_group_id(formerly)
        for argument, topic in (("dlq", self.dlq), ("to", self.options["to"])):
            if topic:
                check_topic_argument(argument, topic)

    def _check_limits(self) -> None:
        """Raise if `parallel_by_key`, `concurrency` or `delivery_limit` is not a number in its range."""
        parallel_by_key = self.options["parallel_by_key"]
        concurrency = self.options["concurrency"]
        delivery_limit = self.options["delivery_limit"]
        check_numbers(parallel_by_key=parallel_by_key, concurrency=concurrency, delivery_limit=delivery_limit)
        for name, limit in (("parallel_by_key", parallel_by_key), ("concurrency", concurrency)):
            if limit is not None and not 1 <= limit <= CONCURRENCY_MAX:
                raise ValueError(f"{name} = {limit} is wrong: 1 to {CONCURRENCY_MAX}.")
        if delivery_limit is not None and delivery_limit < 1:
            raise ValueError(f"delivery_limit = {delivery_limit} is wrong: 1 or more.")

    def _check_batch(self, batch: int | None) -> int | None:
        """Return the batch size as an int, or None without batches. Raises if it is invalid, or other options clash."""
        if batch is None:
            if self.batch_wait_ms is not None:
                raise ValueError("batch_wait has no effect without batch. Fix: add batch=500, or remove batch_wait.")
            return None
        if isinstance(batch, bool):
            raise TypeError(f"batch = {batch} is wrong: it is the most records in a list, as in batch=500.")
        batch_size = check_whole_number("batch", batch)
        if not 1 <= batch_size <= BATCH_MAX:
            raise ValueError(f"batch = {batch_size} is wrong: 1 to {BATCH_MAX}.")
        if self.options["parallel_by_key"] > 1:
            raise ValueError(
                "batch and parallel_by_key cannot be combined: a batch has the records of a partition in order, with"
                " all keys. Fix: remove parallel_by_key. The batches of several partitions run at the same time."
            )
        return batch_size

    def _check_retry_and_dlq(self) -> None:
        """Raise if `retry` is no `Retry`, or if `dlq` is the topic itself."""
        retry = self.options["retry"]
        if not isinstance(retry, Retry | None):
            raise TypeError(f"retry = {retry!r} is wrong: it is a Retry, as in Retry(attempts=3).")
        if self.dlq == self.topic.name:
            raise ValueError(
                f"dlq = {self.dlq!r} is wrong: it is the topic itself, so dead letters would be handled in a loop."
            )

    def _check_fast_recovery(self) -> None:
        """Raise if `fast_recovery` is set, but does not fit the other options."""
        if not self.options["fast_recovery"]:
            return
        if not self.options["exactly_once"] or self.delivery_limit is None or self.batch is not None:
            raise ValueError(
                "fast_recovery has an effect only with exactly_once, with dlq or delivery_limit, and without batch."
                " Fix: remove it."
            )
        if self.delivery_limit == 1:
            raise ValueError(
                "fast_recovery and delivery_limit=1 cannot be combined: each further process that dies makes dead"
                " letters of all records that run in it. Fix: raise delivery_limit, or remove fast_recovery."
            )

    def _check_inbox(self) -> None:
        """Raise if `inbox` does not fit the handler or the other options."""
        inbox = self.options["inbox"]
        if inbox is None:
            return
        if self.options["exactly_once"]:
            raise ValueError(
                "exactly_once and inbox cannot be combined: what the handler sends is part of the database's"
                " transaction. Fix: remove exactly_once, and give the readers of its results an inbox, too."
            )
        if not isinstance(self.handler, EventGroup):  # a group checks each of its handlers itself
            # Only for its TypeError if the handler does not fit.
            inbox._wrap_handler(self.handler, self.options["to"], is_batch=self.batch is not None)

    def _check_settings(self) -> None:
        """Raise SettingsError for a wrong setting of the consumer. For a misspelt name, it suggests arguments, too."""
        argument_names = {"group", "batch", "batch_wait", *self.options}
        build_configs(SubscriptionConfig, None, None, self.settings, shared=True, arguments=argument_names)

    def _begin_at_start(self) -> None:
        """Override the app's `auto_offset_reset` for `whole_history`. Raises if the handler sets another one."""
        policy = self.settings.get("auto_offset_reset", "earliest")
        if policy != "earliest":
            raise ValueError(
                f"whole_history and auto_offset_reset={policy!r} cannot be combined: the group begins at the first"
                " record. Fix: remove one of them."
            )
        self.settings = {**self.settings, "auto_offset_reset": "earliest"}

    def check_handler(self) -> str | None:
        """Raise TypeError if the handler cannot handle these records.

        If its annotation is wrong, but it may still work, return a line for the log. Otherwise return None.
        """
        if isinstance(self.handler, EventGroup):  # it has checked each of its handlers
            return None
        is_batch = self.batch is not None
        parameters = resolve_signature(self.handler).parameters.values() if callable(self.handler) else ()
        for parameter in parameters:
            name = parameter.name
            if is_batch and is_context_annotation(parameter.annotation, Context):
                raise TypeError(f"With batch, {name} cannot be a Context. Fix: annotate it with BatchContext.")
            if not is_batch and parameter.annotation is BatchContext:
                raise TypeError(f"{name} is a BatchContext. Fix: add batch=500, or annotate it with Context.")
        handler = Handler(self.handler, kind=self.context_class)
        return check_value_type(
            self.handler,
            name=handler.name,
            annotation=handler.value_type,
            declared=self.topic.value_type,
            source="topic",
            batch=is_batch,
        )

    @property
    def dlq(self) -> str | None:
        """The dead-letter topic that the program has named, if it has."""
        return self.options["dlq"]

    @property
    def dead_letter_topics(self) -> list[str]:
        """The possible names of the topic for its dead letters: `dlq`, or else the group's own. `AppTopics` chooses."""
        return [self.dlq] if self.dlq else list_own_dead_letter_topics(self.topic.name, self.group)

    @property
    def has_limited_attempts(self) -> bool:
        """Whether a record that keeps failing has a last attempt."""
        return self.retry.attempts != UNLIMITED_ATTEMPTS

    @property
    def delivery_limit(self) -> int | None:
        """After how many deaths of members a record becomes a dead letter. None: never.

        The record may be innocent, as in a crash loop, so the program must ask for that, or give `dlq`.
        """
        default = None if self.dlq is None else DELIVERY_LIMIT
        return self.options["delivery_limit"] or default

    @property
    def formerly(self) -> str | None:
        """The last name of the group, if it has had another one."""
        formerly = self.options["formerly"] or None
        return None if formerly == self.group else formerly  # they are equal if a setting chooses the name

    @property
    def is_meant_as_new(self) -> bool:
        """Whether the program says that the group continues no other one, with `formerly=False`."""
        return self.options["formerly"] is False

    @property
    def group_names(self) -> list[str]:
        """The name of the group, and its former one."""
        return [self.group] if self.formerly is None else [self.group, self.formerly]

    @property
    def functions(self) -> Mapping[Any, Callable[..., Any]]:
        """The handler for each type of event. The single handler of `subscribe` has the key `Any`."""
        return self.handler._handlers if isinstance(self.handler, EventGroup) else {Any: self.handler}

    @property
    def context_class(self) -> type:
        """The class of the handler's context."""
        return Context if self.batch is None else BatchContext

    @property
    def undecodable_policy(self) -> Undecodable:
        """What to do with a record that cannot be decoded.

        By default, it is a dead letter if attempts are limited, because no further one would decode it. Otherwise it
        waits for a fix like any failed record, which is called `raise`: the deployed type may be what is wrong.
        """
        default: Undecodable = "dead-letter" if self.has_limited_attempts else "raise"
        return self.options["undecodable"] or default

    @property
    def key_waits_for_result(self) -> bool:
        """Whether the next record of a key starts only when the result for `to` of the one before it is stored.

        That costs a round trip for each record of a busy key, so the program must have written `keep_order=True`.
        """
        return self._has_written_keep_order

    @property
    def orders_keyless(self) -> bool:
        """Whether records without a key wait behind a failed one without a key.

        With limited attempts, the program puts later records before their order, unless it has written `keep_order`.
        """
        if not self.retry.keep_order or self.options["parallel_by_key"] > 1:
            return False
        return not self.has_limited_attempts or self._has_written_keep_order

    @property
    def has_dependent_keys(self) -> bool:
        """Whether an event may need an earlier one with another key.

        That is assumed in an `EventGroup`, unless `parallel_by_key` or `keep_order=True` says that only keys matter.
        """
        has_independent_keys = self.options["parallel_by_key"] > 1 or self._has_written_keep_order
        return isinstance(self.handler, EventGroup) and not has_independent_keys

    @property
    def _has_written_keep_order(self) -> bool:
        given_retry = self.options["retry"]
        return given_retry is not None and given_retry.keep_order is True

    @property
    def retry_topics(self) -> list[str]:
        """The names of the retry topics that it writes: none, except with `keep_order=False`.

        Then each attempt but the last has one, up to `USUAL_ATTEMPTS_MAX`. Later attempts share the last topic.
        """
        count = 0 if self.retry.keep_order else min(self.retry.attempts - 1, USUAL_ATTEMPTS_MAX)
        return [choose_retry_topic(self.topic.name, self.group, attempt) for attempt in range(1, count + 1)]

    @property
    def fallback_retry_topics(self) -> dict[str, str]:
        """For the usual name of each retry topic, the name to use if the process has no permission for it."""
        return {
            name: format_group_retry_topic(self.topic.name, self.group, attempt)
            for attempt, name in enumerate(self.retry_topics, start=1)
        }

    @property
    def topics(self) -> list[str]:
        """The names of the topic and of its retry topics."""
        return [self.topic.name, *self.retry_topics]

    def is_other_group(self, group: str) -> bool:
        """Return whether the group in a retry's headers is another one. A retry that names no group is one of this.

        Two groups share a retry topic if its name is ambiguous. Each must leave the retries of the other alone.
        """
        return group not in ("", self.group)

    def has_work_in(self, name: str) -> bool:
        """Return whether `name` is a retry topic of this subscription, even one for more attempts than it has now."""
        return re.fullmatch(build_retry_pattern(self.topic.name, self.group), name) is not None
