"""Lets what a child counts with `prometheus_client` reach the metrics of the app, as if it had run in a thread.

A child notes each call such as `counter.inc()`, and sends it to the app, which repeats it on its own metric. The
library has no public way to observe a metric or to ask for its name, so this module reads some private attributes.
"""

import contextlib
import functools
import gc
import logging
import os
import socket
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import prometheus_client
from prometheus_client import REGISTRY
from prometheus_client.metrics import MetricWrapperBase
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from redbroker.features.jobs.app.processes.messages import SEND_LOCK, send

log = logging.getLogger(__name__)

CHANGING_METHODS = {
    "Counter": ("inc", "reset"),
    "Gauge": ("inc", "dec", "set"),
    "Summary": ("observe",),
    "Histogram": ("observe",),
    "Info": ("info",),
    "Enum": ("state",),
}
SEND_INTERVAL_S = 0.25
CHANGES_PER_MESSAGE = 1_000


class Definition(NamedTuple):
    """A metric of the default registry that a child has created after the fork, as with an import in a function."""

    class_name: str
    name: str
    documentation: str
    label_names: tuple[str, ...]
    options: dict[str, Any]


class Change(NamedTuple):
    """A call of a method of a metric. `metric` is its `id` if it has existed before the fork."""

    metric: int | Definition
    label_values: tuple[str, ...]
    method: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


def find_metrics() -> dict[int, Any]:
    """Return the metrics of this process by their `id`, without those that `labels` returns."""
    candidates = [*gc.get_objects(), *REGISTRY._collector_to_names]  # the first has none after `gc.freeze`
    metrics = [candidate for candidate in candidates if issubclass(type(candidate), MetricWrapperBase)]
    return {id(metric): metric for metric in metrics if not getattr(metric, "_labelvalues", True)}


class ChangeSender:
    """Sends the changes of a child's metrics to the app: after each call, and several times a second."""

    def __init__(self, app_metrics: dict[int, Any], calls: socket.socket) -> None:
        self._calls = calls
        self._pid = os.getpid()
        self._app_metrics_by_name: dict[str, list[Any]] = {}  # several registries can have a name
        for metric in app_metrics.values():
            self._app_metrics_by_name.setdefault(metric._name, []).append(metric)
        self._changes = deque[Change]()
        self._has_thread = False
        # Each process then writes its values to a file, and readers add them up. The app's file gets the change.
        self._shares_files = getattr(prometheus_client.values.ValueClass, "_multiprocess", False)

    def observe_all(self) -> None:
        """Note each change of a metric in this process from now on."""
        for class_name, method_names in CHANGING_METHODS.items():
            metric_class = getattr(prometheus_client, class_name)
            for method_name in method_names:
                setattr(metric_class, method_name, self._wrap(class_name, getattr(metric_class, method_name)))

    def flush(self) -> None:
        """Send the noted changes."""
        with SEND_LOCK, contextlib.suppress(OSError):  # the app has died
            changes = [self._changes.popleft() for _ in range(len(self._changes))]
            if changes:
                send(self._calls, "metrics", changes)

    def _wrap(self, class_name: str, method: Callable[..., None]) -> Callable[..., None]:
        """Return a method of a metric that also notes its calls."""

        @functools.wraps(method)
        def call_and_note(series: Any, *args: Any, **kwargs: Any) -> None:
            metric = self._identify(class_name, series) if os.getpid() == self._pid else None
            if metric is None or not self._shares_files:
                method(series, *args, **kwargs)
            if metric is not None:
                plain_args = tuple(map(_to_plain, args))
                plain_kwargs = {name: _to_plain(value) for name, value in kwargs.items()}
                self._note(Change(metric, series._labelvalues, method.__name__, plain_args, plain_kwargs))

        return call_and_note

    def _identify(self, class_name: str, series: Any) -> int | Definition | None:
        """Return how the app finds the metric of a series; None if a job has made it for a registry of its own."""
        for metric in self._app_metrics_by_name.get(series._name, ()):
            if _has_series(metric, series):
                return id(metric)
        registered: Any = REGISTRY._names_to_collectors.get(series._name)
        if not _has_series(registered, series):
            return None
        return Definition(class_name, series._name, series._documentation, series._labelnames, registered._kwargs)

    def _note(self, change: Change) -> None:
        self._changes.append(change)
        if len(self._changes) >= CHANGES_PER_MESSAGE:
            self.flush()
        if not self._has_thread:
            self._has_thread = True
            threading.Thread(target=self._flush_regularly, name="redbroker-metrics", daemon=True).start()

    def _flush_regularly(self) -> None:
        while True:
            time.sleep(SEND_INTERVAL_S)
            self.flush()


def _has_series(metric: Any, series: Any) -> bool:
    """Return whether `series` is this metric, or what its method `labels` has returned."""
    return metric is series or getattr(metric, "_metrics", {}).get(series._labelvalues) is series


def _to_plain(argument: Any) -> Any:
    """Return an argument of a metric's method in types that the app can unpickle, unlike a tensor."""
    if isinstance(argument, dict):
        return {str(name): str(value) for name, value in argument.items()}
    if isinstance(argument, str):
        return str.__str__(argument)
    return None if argument is None else float(argument)


class ChildOnlyMetrics(Collector):
    """The metrics that only children have created. They are not registered, because the app may do so later."""

    def __init__(self) -> None:
        self._metrics: dict[str, Any] = {}

    def find_or_create(self, definition: Definition) -> Any:
        """Return the metric of the default registry with this name, or else the one in this collector."""
        if registered := REGISTRY._names_to_collectors.get(definition.name):
            return registered
        if not self._metrics:
            REGISTRY.register(self)
        class_name, name, documentation, label_names, options = definition
        if name not in self._metrics:
            metric_class = getattr(prometheus_client, class_name)
            self._metrics[name] = metric_class(name, documentation, label_names, registry=None, **options)
        return self._metrics[name]

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics that the app has not registered meanwhile."""
        for name, metric in list(self._metrics.items()):
            if name not in REGISTRY._names_to_collectors:
                yield from metric.collect()


CHILD_ONLY_METRICS = ChildOnlyMetrics()


class ChangeReceiver:
    """Repeats the changes of one child on the metrics of the app."""

    def __init__(self, app_metrics: dict[int, Any]) -> None:
        self._app_metrics = app_metrics
        self._gauge_increases = Counter[Any]()  # by series, since the last call has ended

    def apply(self, changes: list[Change]) -> None:
        """Change the app's metrics. An error is only logged."""
        for change in changes:
            try:
                self._apply(change)
            except Exception as error:
                log.error("A child process has changed a metric, which fails in the app: %r", error)

    def note_call_ended(self) -> None:
        """Keep what the call has added to gauges."""
        self._gauge_increases.clear()

    def note_child_died(self) -> None:
        """Take back what an unfinished call has added to gauges, as `track_inprogress` would have."""
        for series, amount in self._gauge_increases.items():
            series.dec(amount)
        self._gauge_increases.clear()

    def _apply(self, change: Change) -> None:
        if isinstance(change.metric, Definition):
            metric = CHILD_ONLY_METRICS.find_or_create(change.metric)
        else:
            metric = self._app_metrics[change.metric]
        series = metric.labels(*change.label_values) if change.label_values else metric
        getattr(series, change.method)(*change.args, **change.kwargs)
        if not isinstance(series, prometheus_client.Gauge):
            return
        if change.method == "set":
            self._gauge_increases.pop(series, None)
            return
        amount = change.args[0] if change.args else change.kwargs.get("amount", 1)
        self._gauge_increases[series] += amount if change.method == "inc" else -amount
