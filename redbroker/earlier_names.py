"""Names of earlier versions. They work for ever; help and documentation show only the present ones.

A module that has moved keeps the name of its logger, because users filter by it.
"""

from __future__ import annotations

from collections.abc import Mapping

__all__ = ["FINDINGS", "MODULES", "PACKAGES", "SETTINGS"]

SETTINGS: Mapping[str, str] = {"offset_metadata_bytes_max": "offset_metadata_characters_max"}

FINDINGS: Mapping[str, str] = {"mend": "fix"}
"""Fields in the JSON of `redbroker doctor`."""

PACKAGES = ("app", "consumer", "producer")
"""Packages in `redbroker.client` that were modules with public names."""

MODULES = ("consumer_config", "context", "delivery", "retries")
"""Other modules there that had public names."""
