"""Names the calls that still run in their threads after `timeout_s`, in the log and in `health()`."""

import logging
from collections import Counter
from collections.abc import Callable
from typing import Any

from redbroker.base.folded_log import Reminders

log = logging.getLogger(__name__)

JOB_FIX = "declare the function with own_process=True, so that it is killed, or set timeouts on the calls inside it"
HANDLER_FIX = "set timeouts on the calls inside the handler, or let it send a job to a function with own_process=True"


class TimedOutCalls:
    """The calls with a time limit that run in the threads of one subscription or queue."""

    def __init__(self) -> None:
        self._running = set[object]()
        self._timed_out = dict[object, tuple[str, str]]()  # the name of the function, and the fix
        self._reminders = Reminders(log)

    def run(self, call: object, function: Callable[..., Any], *args: Any) -> Any:
        """Run a function in this thread, and return its result. Meanwhile, `call` counts as running."""
        self._running.add(call)
        try:
            return function(*args)
        finally:
            self._running.discard(call)
            self._timed_out.pop(call, None)

    def note_timeout(self, call: object, function_name: str, fix: str) -> None:
        """Note that the time limit of a call is over. If it still runs in its thread, log a warning."""
        self._timed_out[call] = function_name, fix  # first, because the thread can end at any moment
        if call not in self._running:
            self._timed_out.pop(call, None)
            return
        self._reminders.warn(
            "%s still runs after timeout_s, because Python cannot stop a thread. Retries and other calls run beside it,"
            " beyond concurrency. Fix: %s.",
            function_name,
            fix,
        )

    def describe(self) -> list[dict[str, Any]]:
        """Return an entry for `health()` for each function that still runs after its time limit."""
        counts = Counter(self._timed_out.copy().values())
        return [{"function": name, "still_running": count, "fix": fix} for (name, fix), count in counts.items()]
