"""Finds the names under which a job counts for `max_running_per_key`, and the line in which it waits.

A *name* stands for one key under the limit of one function, or of the queue: see `features/jobs/rules/key_names.py`.

A *line* is usually just the name. But for a key of the queue, each function with limits of its own has a separate line.
Otherwise its backlog would hold up the other functions while the key is free.

For the same reason, a job that waits because of `outage_on` moves from the shared line to a *side line* of its
function. The later jobs of that function need their turn in both.
"""

import contextlib
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from redbroker.features.jobs.rules.key_names import KEY_NAME_LENGTH, build_key_name, build_key_prefix, get_key_prefix
from redbroker.features.jobs.storage.limits import WHOLE_QUEUE, Limit

if TYPE_CHECKING:
    from redbroker.app.retries import Retry
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.app.limits.job_keys import KeyTemplate
    from redbroker.features.jobs.app.work import Work

NO_LINE = ""


class KeyNames:
    """The names and lines of one queue. `retries`, `limits` and `templates` are by function."""

    def __init__(
        self,
        retries: Mapping[str, Retry],
        limits: Mapping[str, Limit],
        templates: Mapping[str, KeyTemplate],
        find_function: Callable[[ConsumerRecord], str | None],
    ) -> None:
        self._templates = templates
        self._find_function = find_function
        self._prefixes = {function: build_key_prefix(function) for function in limits if limits[function].per_key_max}
        self._max_by_prefix = {prefix: limits[function].per_key_max for function, prefix in self._prefixes.items()}
        self._line_suffixes = {function: build_key_prefix(function).strip("/") for function in limits}
        self._line_suffixes[WHOLE_QUEUE] = ""
        self._queue_max = limits[WHOLE_QUEUE].per_key_max
        self._side_suffixes = dict[str | None, str]()
        sharing_functions = [function for function in retries if function not in limits]
        if self._queue_max and len(sharing_functions) > 1:
            for function in sharing_functions:
                if retries[function].outage_on:
                    self._side_suffixes[function] = build_key_prefix(function).strip("/")

    def find_side_line(self, record: ConsumerRecord) -> str:
        """Return the line in which a job would wait for an outage, or `NO_LINE` if it stays in its usual one."""
        suffix = self._side_suffixes and self._side_suffixes.get(self._find_function(record))
        return self.find_line(record) + suffix if suffix else NO_LINE

    def get_max(self, name_or_line: str) -> int:
        """Return the limit of a name, or 0 if this process has none for it."""
        return self._max_by_prefix.get(get_key_prefix(name_or_line), 0)

    def list_lines_of(self, name: str) -> list[str]:
        """Return all lines in which jobs can wait for a name."""
        if get_key_prefix(name) != self._prefixes.get(WHOLE_QUEUE):
            return [name]
        return [name + suffix for suffix in (*self._line_suffixes.values(), *self._side_suffixes.values())]

    def list_names(self, job: Work) -> tuple[str, ...]:
        """Return the names under which a job needs room: first that for its function, then that for the queue."""
        return tuple(line[:KEY_NAME_LENGTH] for line in self.list_lines(job.record))

    def find_line(self, record: ConsumerRecord) -> str:
        """Return the line that gives a job its turn, or `NO_LINE`."""
        return next(iter(self.list_lines(record)), NO_LINE)

    def list_lines(self, record: ConsumerRecord) -> list[str]:
        """Return the line in which a job would wait, for each of its names."""
        function = self._find_function(record)
        if function is None:  # it needs no permit, but another version of the app may have put it into a line
            has_line = self._queue_max and record.key is not None
            return [build_key_name(self._prefixes[WHOLE_QUEUE], record.key)] if has_line else []
        owners = [owner for owner in dict.fromkeys((function, WHOLE_QUEUE)) if owner in self._prefixes]
        if not owners:
            return []
        key = self._find_key(function, record)
        lines = [build_key_name(self._prefixes[owner], key) for owner in owners]
        if self._queue_max:
            lines[-1] += self._line_suffixes.get(function, "")
        return lines

    def get_front_size(self, line: str) -> int:
        """Return how many jobs of a line may run."""
        size = self.get_max(line)
        return min(size, self._queue_max or size)

    def _find_key(self, function: str, record: ConsumerRecord) -> bytes:
        """Return the key of a job. One from a sender that does not know the limit has none, but must not escape it."""
        key: bytes | None = record.key
        if key is None and function in self._templates:
            with contextlib.suppress(ValueError):
                key = self._templates[function].fill(record.value)
        return key or b""
