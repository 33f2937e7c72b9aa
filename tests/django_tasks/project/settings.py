"""The settings of a project whose only app is this folder."""

SECRET_KEY = "test"
INSTALLED_APPS = ["project"]
TASKS = {
    "default": {
        "BACKEND": "redbroker.django_tasks.Backend",
        "QUEUES": ["default", "mails"],
        "OPTIONS": {"concurrency": 1, "lock": "5s", "delivery_timeout_ms": 60_000, "max_block_ms": 60_000},
    },
    "at_once": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"},
}
