"""Avro, Protobuf and JSON Schema, with a Confluent-compatible schema registry. See docs/guides/schemas.md.

app/                                     the schema of one topic, and its conversion to the declared type
admin/                                   values with a schema, as commands and the console show them
avro*.py, protobuf*.py, json_schema.py   the three formats; schema.py has what they share
json_validation.py                       checks values with the library jsonschema
registry.py, readers.py                  the requests to the registry, and a decoder for each schema id

The app reaches this package through `app/wiring/schemas.py`.

`from redbroker import *` works without the extra `schemas`, and an app loads only the library of its format. So the
constructor of a schema first imports that library, and reports if it is missing.
"""
