"""Names of earlier versions. They work for ever; help and guides show only the present ones."""

from collections.abc import Mapping

SETTINGS: Mapping[str, str] = {"offset_metadata_bytes_max": "offset_metadata_characters_max"}
"""The present name of each renamed setting, by its earlier name."""

FINDINGS: Mapping[str, str] = {"mend": "fix"}
"""The present name of each renamed field in the JSON of `redbroker doctor`, by its earlier name."""
