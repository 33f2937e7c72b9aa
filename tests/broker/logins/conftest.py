"""Fixtures for tests of logins."""

import os

import pytest


@pytest.fixture(autouse=True)
def no_system_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each download of a key set would load them, which takes 80 ms. They have signed no server of a test."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
