"""Avro, Protobuf and JSON Schema, with a Confluent-compatible schema registry. See docs/schemas.md.

    0x00 | id of the schema, 4 bytes | Protobuf: which message of the file | the encoded value

The modules import the libraries of the extra `schemas` only when they use them.
"""
