"""The tables of the outbox."""

from redbroker import outbox_tables

outbox_tables(__name__)
