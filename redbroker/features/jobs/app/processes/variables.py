"""Gives a child the context variables that async hooks have set in the app, as a thread gets them.

If the call fails, the app gets those that were set in the child, to log the error with them.
"""

import contextlib
import gc
import logging
import pickle
import sys
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar, copy_context
from typing import Any, NamedTuple

from redbroker.app.calls.error_context import read_bound_variables
from redbroker.app.calls.sentry_scopes import fork_scope, is_scope, read_scope, write_scope
from redbroker.base.folded_log import Reminders
from redbroker.features.jobs.app.processes.failures import pickle_if_small, unpickle_without_imports
from redbroker.features.jobs.app.processes.logs import to_json_types

log = logging.getLogger(__name__)
reminders = Reminders(log)


class Changes(NamedTuple):
    """What one process has bound for a call, as values that can always be pickled."""

    variables: list[tuple[int, str, bytes]]  # the id, the name and the pickled value
    sentry_scope: dict[str, Any]


REPORT_FAILURE_CHANGES = ContextVar[Callable[[Changes], None]]("redbroker_report_failure_changes")
"""In a child: sends the app what a call that fails has bound."""


class Variables:
    """Copies context variables between the app and a child process.

    Create this object before the fork: a variable that exists by then has the same `id` in both processes.
    """

    def __init__(self) -> None:
        # Python has no list of context variables, so search what all objects refer to. `gc.get_objects` omits objects
        # after `gc.freeze`, so the globals of all modules are searched, too.
        containers = [*gc.get_objects(), *gc.get_referents(*sys.modules.values())]
        self._variables_by_id: dict[int, ContextVar[Any]] = {}
        for container in containers:
            for referent in gc.get_referents(container):
                if type(referent) is ContextVar:
                    self._variables_by_id[id(referent)] = referent
        self._inherited = copy_context()

    def collect_changes(self) -> Changes:
        """Return the variables that were set after the fork, and Sentry's scope. Call this in the app."""
        variables = []
        for variable, value in _list_changed(self._inherited):
            try:
                variables.append((id(variable), variable.name, pickle.dumps(value)))
            except Exception:
                _warn_of_lost_variable(variable.name)
        return Changes(variables, to_json_types(read_scope()))

    def apply_changes(self, changes: Changes) -> None:
        """Set what `collect_changes` has returned. Call this in the child, which must have forked Sentry's scope."""
        for variable_id, name, pickled in changes.variables:
            try:
                self._find_variable(variable_id, name).set(pickle.loads(pickled))
            except Exception:
                _warn_of_lost_variable(name)
        write_scope(changes.sentry_scope)

    def build_failure_context(self, changes: Changes) -> Context:
        """Return the current context with what `collect_failure_changes` has returned. Call this in the app."""

        def apply() -> Context:
            for variable_id, name, pickled in changes.variables:
                with contextlib.suppress(Exception):  # the error is then logged without this variable
                    self._find_variable(variable_id, name).set(unpickle_without_imports(pickled))
            with fork_scope():
                write_scope(changes.sentry_scope)
                return copy_context()

        return copy_context().run(apply)

    def _find_variable(self, variable_id: int, name: str) -> ContextVar[Any]:
        """Return the variable of this process for one of the other.

        One that did not exist at the fork is searched by its name, or created. Libraries that create variables late, as
        structlog does, find them by their names.
        """
        if variable_id in self._variables_by_id:
            return self._variables_by_id[variable_id]
        for variable in copy_context():
            if variable.name == name and id(variable) not in self._variables_by_id:
                return variable
        return ContextVar[Any](name)


def collect_failure_changes(before_call: Context) -> Changes:
    """Return what a call in a child has bound. Values that cannot be pickled, such as sessions, are left out."""
    variables = []
    for variable, value in _list_changed(before_call):
        if pickled := pickle_if_small(value):
            variables.append((id(variable), variable.name, pickled))
    return Changes(variables, to_json_types(read_scope()))


def _list_changed(earlier: Context) -> Iterator[tuple[ContextVar[Any], Any]]:
    """Yield the variables whose current values are not those of `earlier`, except for Sentry's scopes."""
    for variable, value in read_bound_variables().items():
        is_unchanged = variable in earlier and earlier[variable] is value
        if not is_unchanged and not is_scope(value):
            yield variable, value


def _warn_of_lost_variable(name: str) -> None:
    reminders.warn(
        "Child processes lack the context variable %r: pickle cannot copy it. Fix: use a synchronous hook.", name
    )
