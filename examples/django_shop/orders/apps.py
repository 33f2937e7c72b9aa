"""Finds the functions of all Django apps. One app of the project does this."""

from django.apps import AppConfig
from django.utils.module_loading import autodiscover_modules


class OrdersConfig(AppConfig):
    """Imports the module `jobs` of each app in INSTALLED_APPS."""

    name = "orders"

    def ready(self) -> None:
        autodiscover_modules("jobs")
