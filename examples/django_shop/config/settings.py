"""Settings of the example. It prints its emails, and has no login."""

import os

ALLOWED_HOSTS = ["127.0.0.1"]
SECRET_KEY = "only-for-this-example"
INSTALLED_APPS = ["orders"]
ROOT_URLCONF = "orders.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"jobs": {"format": "%(levelname)s %(topic)s/%(offset)d #%(attempt)d %(message)s"}},
    "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "jobs"}},
    "loggers": {"redbroker": {"handlers": ["console"], "level": "INFO"}},
}
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["PGDATABASE"],  # psycopg reads PGHOST, PGUSER and PGPASSWORD itself
        "CONN_MAX_AGE": 60,
        "CONN_HEALTH_CHECKS": True,
        "OPTIONS": {"connect_timeout": 5},
    }
}
EMAIL_TIMEOUT = 10  # a job has no time limit, so give each of its network calls one
