"""Decorators and frameworks call `inspect.signature`, which evaluates all annotations of a function."""

import inspect

from tests.interface.sdk import calls


def test_each_public_signature_can_be_read() -> None:
    """If this fails, import the type also outside `TYPE_CHECKING`. If that would load more, quote the annotation."""
    unknown_names = {}
    for name, function in calls():
        try:
            inspect.signature(function)
        except NameError as error:
            unknown_names[name] = error.name
    assert unknown_names == {}
