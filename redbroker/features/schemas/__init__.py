"""Avro, Protobuf and JSON Schema, with a Confluent-compatible schema registry. See docs/guides/schemas.md.

app/                                     the schema of one topic, and its conversion to the declared type
admin/                                   values with a schema, as commands and the console show them
avro*.py, protobuf*.py, json_schema.py   the three formats; schema.py has what they share
registry.py, readers.py                  the requests to the registry, and a decoder for each schema id

The app reaches this package through `app/wiring/schemas.py`. The modules import the libraries of the extra `schemas`
only when they use them.
"""
