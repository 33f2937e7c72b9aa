"""Runs pytest in a source package of kafka-python, which lacks test/__init__.py and test/service.py."""

import sys
from pathlib import Path
from types import ModuleType

import pytest

if __name__ == "__main__":
    sys.path[0] = str(Path.cwd())  # the client of the tree, not an installed one
    package = sys.modules["test"] = ModuleType("test")
    package.__path__ = [str(Path.cwd() / "test")]
    service = sys.modules["test.service"] = ModuleType("test.service")  # it would start and stop a broker
    vars(service).update(ExternalService=lambda host, port: None, SpawnedService=None)
    sys.exit(pytest.main(["-v", "-p", "pytest_timeout", *sys.argv[1:]]))
