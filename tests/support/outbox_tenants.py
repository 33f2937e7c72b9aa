"""Schemas for tenants, with the tables of the outbox and the traces of their relays."""

import sqlalchemy as sa

from tests.support.outbox_service import METADATA, column


def create_tables(engine: sa.Engine, *schemas: str) -> None:
    """Leave the tables in exactly these schemas."""
    METADATA.drop_all(engine)
    for schema in schemas:
        with engine.execution_options(schema_translate_map={None: schema}).begin() as db:
            db.exec_driver_sql(f'CREATE SCHEMA IF NOT EXISTS "{schema}"')
            METADATA.create_all(db)


def start_relay(engine: sa.Engine, schema: str) -> None:
    """Store the lock, which is all that a table without an owner has."""
    column(engine, f"INSERT INTO {schema}.redbroker_relay VALUES ('relay', 'other', 0) RETURNING id")


def stop_relay(engine: sa.Engine, schema: str) -> None:
    with engine.begin() as db:
        db.exec_driver_sql(f"DELETE FROM {schema}.redbroker_relay")
        db.exec_driver_sql("SELECT pg_stat_force_next_flush()")
