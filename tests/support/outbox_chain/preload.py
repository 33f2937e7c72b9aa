"""Imports all that the processes of the chain need. They are forks of a process that has done so, and start at once."""

import gc
import importlib

from tests.support.fork_server import import_all

MODULES = (
    "aiosqlite",
    "asyncpg",
    "django.db.backends.postgresql.base",
    "django.db.backends.sqlite3.base",
    "django.urls",
    "psycopg2",
    "sqlalchemy.dialects.postgresql",
    "sqlalchemy.dialects.sqlite",
    "tests.support.outbox_chain.process",
)

import_all()
for name in MODULES:
    importlib.import_module(name)
gc.freeze()
