"""Sets up Django after the module of the app was imported, which may itself set DJANGO_SETTINGS_MODULE."""

import logging
import os
import sys
from importlib.util import find_spec
from pathlib import Path

from redbroker.app.declarations.declarations import Declarations
from redbroker.app.hosting.disabled_loggers import list_loggers

log = logging.getLogger(__name__)

_failed_settings: set[str] = set()


def set_up_django(declared: Declarations) -> None:
    """Set up Django if DJANGO_SETTINGS_MODULE is set, unless that has begun already. This can declare job functions.

    If the app has work already, an error is only logged: it may have inherited the variable, and not need Django.
    """
    settings_name = os.environ.get("DJANGO_SETTINGS_MODULE")
    if not settings_name or settings_name in _failed_settings or find_spec("django") is None:
        return
    from django.apps import apps

    if apps.ready or apps.loading:
        return
    is_required = not (declared.has_work or declared.hooks.process)
    _register_main_module()
    try:
        _set_up_and_keep_loggers()
    except Exception:
        if is_required:
            raise
        _failed_settings.add(settings_name)
        log.exception(
            "Django cannot be set up, so the app continues without its models, and without the jobs that it would"
            " import. Fix: correct the error below, or unset DJANGO_SETTINGS_MODULE."
        )


def _set_up_and_keep_loggers() -> None:
    """Set up Django. Existing loggers stay enabled, as they would if Django had been set up before their import."""
    import django

    enabled_loggers = [logger for logger in list_loggers() if not logger.disabled]
    try:
        django.setup()
    finally:
        for logger in enabled_loggers:
            logger.disabled = False


def _register_main_module() -> None:
    """Let an import of the running script, as in `python -m config.broker`, return that script.

    The modules with jobs import it. Python would run it again, and they would declare their functions in a second app.
    """
    main = sys.modules["__main__"]
    path = Path(getattr(main, "__file__", None) or "")
    spec = getattr(main, "__spec__", None)
    if spec is None and path.stem.isidentifier() and path.stem not in sys.modules:
        spec = find_spec(path.stem)
    if spec is None or spec.name in sys.modules or Path(spec.origin or "").resolve() != path.resolve():
        return
    sys.modules[spec.name] = main
    package, _, name = spec.name.rpartition(".")
    if package:
        setattr(sys.modules[package], name, main)
