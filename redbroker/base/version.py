"""The version of RedBroker. `pyproject.toml` has the same one."""

VERSION = "0.12.0"
