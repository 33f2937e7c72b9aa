"""Schema files are read as editors save them."""

from pathlib import Path
from typing import Any

import pytest

from redbroker import Avro, JsonSchema

AVRO = '{"type": "record", "name": "Order",\n "doc": "Größe", "fields": [{"name": "id", "type": "long"}]}\n'
JSON_SCHEMA = '{"type": "object",\n "title": "Größe"}\n'


@pytest.mark.parametrize(("schema_class", "text"), [(Avro, AVRO), (JsonSchema, JSON_SCHEMA)], ids=["avro", "json"])
def test_a_file_from_windows_is_the_same_schema(tmp_path: Path, schema_class: Any, text: str) -> None:
    path = tmp_path / "schema.json"
    path.write_text("\ufeff" + text, "utf-8", newline="\r\n")
    assert schema_class(path)._text == schema_class(text)._text
    assert schema_class(path.read_text("utf-8"))._text == schema_class(text)._text
