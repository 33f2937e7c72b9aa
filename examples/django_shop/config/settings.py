"""Settings for a computer of a developer."""

import os

DEBUG = True
SECRET_KEY = "only-for-this-example"
INSTALLED_APPS = ["orders"]
ROOT_URLCONF = "orders.views"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ.get("SHOP_DB", "shop.sqlite3")}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"jobs": {"format": "%(levelname)s %(topic)s/%(offset)d #%(attempt)d %(message)s"}},
    "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "jobs"}},
    "loggers": {"redbroker": {"handlers": ["console"], "level": "INFO"}},
}
