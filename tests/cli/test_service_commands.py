"""The commands of a service, if typer parses their command line."""

import json
import sys
from types import ModuleType

import pytest

from redbroker import RedBroker
from tests.support.command import command


def test_typer_runs_a_command_of_a_service_with_its_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    shop = ModuleType("typed_shop")
    vars(shop)["app"] = RedBroker(application_id="shop")
    monkeypatch.setitem(sys.modules, shop.__name__, shop)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    result = command("asyncapi", "typed_shop:app")
    assert result.code == 0, result.err
    assert json.loads(result.out)["info"]["title"] == "shop"
