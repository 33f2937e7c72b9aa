"""A backend for `django.tasks`: see docs/guides/django.md.

TASKS = {"default": {"BACKEND": "redbroker.django_tasks.Backend"}}

redbroker run redbroker.django_tasks:default    # the app of each backend has its alias as its name
"""

from typing import TYPE_CHECKING

from django import tasks
from django.conf import settings

from redbroker.django_tasks.backend import Backend
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from redbroker.app.app import RedBroker

__all__ = ["Backend"]


class NoBackendError(SettingsError, AttributeError):
    """The setting TASKS has no such backend."""


def __getattr__(alias: str) -> RedBroker:
    """Return the app of the backend with this alias in TASKS, for `redbroker run`. Raises NoBackendError."""
    if not settings.configured:
        raise NoBackendError("Django has no settings. Fix: set DJANGO_SETTINGS_MODULE, as manage.py does.")
    if alias in tasks.task_backends:
        backend = tasks.task_backends[alias]
        if isinstance(backend, Backend):
            return backend.app
    raise NoBackendError(f'TASKS has no {alias!r} with "BACKEND": "{__name__}.Backend". Fix: add it to the settings.')
