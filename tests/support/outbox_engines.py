"""Runs the same test code with synchronous and async engines of SQLAlchemy, and programs with Django."""

import subprocess
import sys
import textwrap
from collections.abc import Callable
from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

from tests.support.outbox_service import django_database

POSTGRES_DRIVERS = ("psycopg", "psycopg2", "asyncpg", "pg8000")
SQLITE_DRIVERS = ("pysqlite", "aiosqlite")
DJANGO_SETUP = """
import asyncio, contextlib, logging, sys
import django
from django.conf import settings
from django.db import connection, transaction
from redbroker import RedBroker
from redbroker.features.outbox.database import Statements
from redbroker.features.outbox.libraries import create_database

logging.basicConfig(stream=sys.stdout)
settings.configure(DATABASES={{"default": {database!r}}})
django.setup()
"""


class AnyEngine:
    """An engine for the driver of `url`, within `async with`. `engine` is the one that an application has."""

    def __init__(self, url: sa.URL, **options: Any) -> None:
        create = create_async_engine if url.get_dialect().is_async else sa.create_engine
        # Older versions of SQLAlchemy have no pool for aiosqlite.
        options.setdefault("poolclass", sa.AsyncAdaptedQueuePool if url.get_dialect().is_async else sa.QueuePool)
        self.engine: Any = create(url, **options)
        self.sync_engine: sa.Engine = getattr(self.engine, "sync_engine", self.engine)

    async def __aenter__(self) -> AnyEngine:
        return self

    async def __aexit__(self, *_: object) -> None:
        await greenlet_spawn(self.sync_engine.dispose)

    def listen(self, event: str, listener: Callable[..., Any]) -> None:
        sa.event.listen(self.sync_engine, event, listener)

    async def in_transaction(self, work: Callable[[sa.Connection], Any]) -> Any:
        """Call a synchronous function with a connection, commit, and return its result."""

        def run() -> Any:
            with self.sync_engine.begin() as db:
                return work(db)

        return await greenlet_spawn(run)


def run_django(url: sa.URL, program: str, **database_settings: Any) -> str:
    """Run a program in a process whose Django has this database, and return its output and its log."""
    setup = DJANGO_SETUP.format(database=django_database(url) | database_settings)
    return subprocess.check_output([sys.executable, "-c", setup + textwrap.dedent(program)], text=True, timeout=120)
