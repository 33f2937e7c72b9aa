"""A hash of the application's functions in an operation. It helps to find the operation in another version."""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from operator import attrgetter, itemgetter
from types import CodeType, FunctionType, MethodType
from typing import Any

PARTS_MAX = 1_000


def fingerprint(make: Any) -> str:
    """`make` creates the operator, so the functions are among its variables. Their names and places do not count."""
    found: list[object] = []
    waiting = [(make, False)]
    seen = set[int]()
    for each, is_users in waiting:  # grows
        parts: list[Any] = []
        if isinstance(each, FunctionType) and id(each) not in seen:
            seen.add(id(each))
            is_users = not str(each.__module__).startswith("redbroker.")
            parts = [each.__code__, each.__defaults__] if is_users else []
            for cell in each.__closure__ or ():
                with suppress(ValueError):  # not defined yet
                    parts.append(cell.cell_contents)
        elif isinstance(each, CodeType):
            parts = [each.co_code, each.co_names, each.co_consts]
        elif isinstance(each, partial):
            parts = [each.func, each.args, tuple(each.keywords.values())]
        elif isinstance(each, MethodType):
            parts = [each.__func__]
        elif not is_users and hasattr(each, "initial"):  # an Aggregation
            parts = [each.initial, each.update]
        elif type(each) is tuple or (type(each) is list and not is_users):  # a list of the application may grow
            parts = list(each)
        elif isinstance(each, itemgetter | attrgetter) or (is_users and isinstance(each, str | int | float | bytes)):
            found.append(each)
        waiting += [(part, is_users) for part in parts[: max(0, PARTS_MAX - len(waiting))]]
    return f"{sys.implementation.cache_tag} {blake2b(repr(found).encode(), digest_size=6).hexdigest()}"
