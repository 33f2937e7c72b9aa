"""Finding the app that a command line names."""

import sys
from types import ModuleType

import pytest

from redbroker import RedBroker
from redbroker.app.loading import load_app
from redbroker.base.errors import UsageError


@pytest.fixture
def shop(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """An empty module that is imported as `loaded_shop`."""
    module = ModuleType("loaded_shop")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    return module


@pytest.mark.parametrize("target", ["shop", "shop/main:app", "main.py:app"])
def test_a_target_that_is_no_module_and_name_gets_an_example(target: str) -> None:
    with pytest.raises(UsageError, match=r"is not MODULE:APP; fix: .* shop\.main:app"):
        load_app(target)


def test_a_missing_app_is_refused_with_those_that_exist(shop: ModuleType) -> None:
    with pytest.raises(UsageError, match="loaded_shop:app does not exist; fix: name a module that has"):
        load_app("loaded_shop:app")
    vars(shop)["broker"] = RedBroker()
    with pytest.raises(UsageError, match="loaded_shop:app does not exist; fix: write loaded_shop:broker"):
        load_app("loaded_shop:app")


def test_an_error_of_a_module_that_creates_its_app_on_demand_is_not_hidden(shop: ModuleType) -> None:
    vars(shop)["__getattr__"] = lambda name: sys.no_such_setting if name == "app" else None  # type: ignore[attr-defined]
    with pytest.raises(AttributeError, match="no_such_setting"):
        load_app("loaded_shop:app")
