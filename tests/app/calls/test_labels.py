"""The names of services and handlers."""

from functools import partial
from importlib.machinery import ModuleSpec
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.app.calls.labels import format_function_names
from redbroker.base.client_names import find_module_name
from tests.support.apps import instance_of


def test_a_service_has_the_name_of_the_module_that_creates_it() -> None:
    assert instance_of(RedBroker("redis://127.0.0.1:1")).service_name == __name__


@pytest.mark.parametrize(
    ("module_globals", "name"),
    [
        ({"__name__": "shop.billing", "__file__": "shop/billing.py"}, "shop.billing"),
        ({"__name__": "__main__", "__spec__": None, "__file__": "/srv/billing.py"}, "billing"),
        ({"__name__": "__mp_main__", "__spec__": None, "__file__": "/srv/billing.py"}, "billing"),
        ({"__name__": "__main__", "__spec__": ModuleSpec("shop.billing", None)}, "shop.billing"),
        ({"__name__": "__main__", "__spec__": ModuleSpec("shop.__main__", None)}, "shop"),
        ({"__name__": "__main__", "__spec__": None}, "python"),
        ({}, "python"),
    ],
)
def test_the_main_program_has_the_name_by_which_it_was_started(module_globals: dict[str, Any], name: str) -> None:
    assert find_module_name(module_globals) == name


class Mailer:
    def __call__(self, value: bytes) -> None: ...

    def send(self, value: bytes) -> None: ...


def test_each_kind_of_handler_has_the_name_in_its_source_once() -> None:
    def bill(value: bytes) -> None: ...

    assert format_function_names([bill, partial(bill), Mailer(), Mailer().send]) == "bill, Mailer, Mailer.send"
