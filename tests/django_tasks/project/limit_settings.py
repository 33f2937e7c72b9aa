"""The settings of the project, with time limits for all tasks."""

from .settings import INSTALLED_APPS, SECRET_KEY, TASKS  # noqa: F401

TASKS["default"]["OPTIONS"].update(own_process=True, soft_timeout_s=2, timeout_s=50)
