"""Imports the app that a command line names as `MODULE:APP`."""

import os
import sys
from importlib import import_module
from types import ModuleType

from redbroker.app.app import RedBroker
from redbroker.app.hosting.disabled_loggers import enable_own_loggers
from redbroker.app.hosting.django_setup import set_up_django
from redbroker.base.errors import UsageError


def load_app(target: str) -> RedBroker:
    """Import and return the app that `target` names as `MODULE:APP`. MODULE becomes its default service name.

    Raises UsageError for a wrong name. An exception of the module itself keeps its traceback.
    """
    module_name, _, app_name = target.partition(":")
    identifiers = [*module_name.split("."), app_name]
    if not all(identifier.isidentifier() for identifier in identifiers) or module_name.endswith(".py"):
        raise UsageError(f"{target!r} is not MODULE:APP; fix: for `app` in shop/main.py, write shop.main:app")
    module = _import_from_current_folder(module_name)
    try:
        app = getattr(module, app_name)
    except AttributeError as error:
        is_app_missing = type(error) is AttributeError and error.name == app_name
        if not is_app_missing:  # the module's own `__getattr__` has failed for another reason
            raise
        app = None
    if isinstance(app, RedBroker):
        app._declared.module_name = module_name  # the module that has created it may do so for several services
        set_up_django(app._declared)
        enable_own_loggers()
        return app
    candidates = [f"{module_name}:{name}" for name, value in vars(module).items() if type(value) is RedBroker]
    problem = "does not exist" if app is None else f"has the type {type(app).__name__}, not RedBroker"
    if candidates:
        fix = f"write {' or '.join(candidates)}"
    else:
        fix = "name a module that has `app = RedBroker(…)`, or imports it"
    raise UsageError(f"{target} {problem}; fix: {fix}")


def _import_from_current_folder(module_name: str) -> ModuleType:
    """Put the current folder first in `sys.path`, set up Django if it is configured, and import the module.

    Raises UsageError if the module does not exist.
    """
    if sys.path[:1] != [os.getcwd()]:
        sys.path.insert(0, os.getcwd())
    if os.environ.get("DJANGO_SETTINGS_MODULE"):
        import django

        django.setup()
    try:
        return import_module(module_name)
    except ModuleNotFoundError as error:
        is_module_or_its_package = f"{module_name}.".startswith(f"{error.name}.")
        if not is_module_or_its_package:  # the module exists, but one of its imports fails
            raise
        raise UsageError(
            f"there is no module {module_name} in {os.getcwd()}; fix: change to your project's folder"
        ) from None
