"""The modules of Django's tasks: `django.tasks`, or its backport `django_tasks` if the project uses that."""

from importlib import import_module
from importlib.util import find_spec
from typing import Any

settings = import_module("django.conf").settings
IS_BACKPORT = not find_spec("django.tasks") or (settings.configured and "django_tasks" in settings.INSTALLED_APPS)

tasks = import_module("django_tasks" if IS_BACKPORT else "django.tasks")
base = import_module(f"{tasks.__name__}.base")
backends = import_module(f"{tasks.__name__}.backends.base")
exceptions = import_module(f"{tasks.__name__}.exceptions")
signals = import_module(f"{tasks.__name__}.signals")
now = import_module("django.utils.timezone").now
checks = import_module("django.core.checks")
db = import_module("django.db")
transaction = import_module("django.db.transaction")


def import_tasks() -> list[Any]:
    """Import the URLs with their views, and the module `tasks` of each app. Return what these modules contain."""
    has_module = import_module("django.utils.module_loading").module_has_submodule
    if urls := getattr(settings, "ROOT_URLCONF", None):
        import_module(urls)
    app_configs = import_module("django.apps").apps.get_app_configs()
    apps_with_tasks = [app for app in app_configs if has_module(app.module, "tasks")]
    members: list[Any] = []
    for app in apps_with_tasks:
        module = import_module(f"{app.name}.tasks")
        members += vars(module).values()
    return members
