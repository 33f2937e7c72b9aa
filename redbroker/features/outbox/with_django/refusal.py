"""Refuses a database of Django that is not supported, before a migration creates its first table.

MySQL cannot roll back a migration, so one that fails halfway must be repaired by hand.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from django.apps import AppConfig
from django.core import checks
from django.core.management import CommandError
from django.db import connections, models, router
from django.db.migrations.loader import MigrationLoader
from django.db.models.signals import pre_migrate

from redbroker.features.outbox.dialects import check_dialect

NO_ENGINE = "django.db.backends.dummy"
"""Django uses it for empty settings, as during the build of an image."""
ROUTER_ADVICE = (
    "If they are in another of your DATABASES, call outbox_tables in an app for which `allow_migrate` of your database"
    " router allows only that one."
)


def find_refusal(alias: str) -> str | None:
    """Return why the database with this alias cannot have an outbox or inbox, or None. This does not connect."""
    db = connections[alias]
    if db.settings_dict["ENGINE"] == NO_ENGINE:
        return None
    try:
        check_dialect(db.vendor)
    except ValueError as error:
        return f"DATABASES[{alias!r}]: {error}"
    return None


def guard_model(model: type[models.Model]) -> None:
    """Make the system checks and `migrate` refuse to store this model in a database that is not supported."""
    checks.register(partial(_check_databases, model), checks.Tags.models)
    pre_migrate.connect(partial(_check_migration, model), weak=False)


def _check_databases(model: type[models.Model], **_: Any) -> list[checks.Error]:
    """Return an error unless a supported database may have the model. A project need not migrate its other ones."""
    refusals = [find_refusal(alias) for alias in connections if router.allow_migrate_model(alias, model)]
    if refusals and None not in refusals:
        return [checks.Error(str(refusals[0]), hint=ROUTER_ADVICE, id="redbroker.E002")]
    return []


def _check_migration(
    model: type[models.Model], app_config: AppConfig, using: str, plan: Sequence[tuple[Any, bool]] = (), **_: Any
) -> None:
    """Raise CommandError if `migrate` is about to create the model in a database that is not supported."""
    if model not in app_config.get_models() or not router.allow_migrate_model(using, model):
        return
    refusal = find_refusal(using)
    if refusal is None:
        return
    planned_apps = {migration.app_label for migration, is_backwards in plan if not is_backwards}
    # `--run-syncdb` and Django's tests create the tables of an app without migrations, which is in no plan.
    if app_config.label in planned_apps | MigrationLoader(None).unmigrated_apps:
        raise CommandError(f"{refusal} {ROUTER_ADVICE}")
