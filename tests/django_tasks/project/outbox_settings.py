"""The settings of the project with a database, and with a backend whose tasks go through the outbox."""

from .settings import INSTALLED_APPS, SECRET_KEY, TASKS

__all__ = ["DATABASES", "INSTALLED_APPS", "SECRET_KEY", "TASKS"]

DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
TASKS = TASKS | {"outbox": TASKS["default"] | {"OPTIONS": {"outbox": "default"}}}
