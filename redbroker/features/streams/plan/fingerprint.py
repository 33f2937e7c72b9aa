"""A hash of the application's functions in an operation. It helps to find the operation in another version."""

import sys
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from operator import attrgetter, itemgetter
from types import CodeType, FunctionType, MethodType
from typing import Any

from redbroker.features.streams.state.values.first_result import remove_check

PARTS_MAX = 1_000


def compute_fingerprint(make_operator: Any) -> str:
    """Return the version of Python, and a hash of the application's functions that `make_operator` refers to.

    `make_operator` creates the operator of a node, so these functions are among the variables of its closure. The
    search takes closures, partials and tuples apart, and hashes the bytecode, names and constants that it finds within
    the application's functions. The names of these functions and their line numbers do not count.

    The hash is stored, and compared with that of later versions. It depends on the order of this breadth-first search.
    So RedBroker's own closures must keep how deeply they wrap the application's functions, and the alphabetical order
    of the variables that lead to these: Python sorts the cells of a closure by name.
    """
    hashed_values: list[object] = []
    queue = [(make_operator, False)]  # each item, and whether it was found in a function of the application
    seen_function_ids = set[int]()
    for item, is_user_code in queue:  # the loop appends the parts of each item to the queue
        parts: list[Any] = []
        if isinstance(item, FunctionType) and id(item) not in seen_function_ids:
            seen_function_ids.add(id(item))
            is_user_code = not str(item.__module__).startswith("redbroker.")
            if is_user_code:
                parts += item.__code__, item.__defaults__
            parts += _get_closure_values(item)
        elif isinstance(item, CodeType):
            parts = [item.co_code, item.co_names, item.co_consts]
        elif isinstance(item, partial):
            parts = [item.func, item.args, tuple(item.keywords.values())]
        elif isinstance(item, MethodType):
            parts = [item.__func__]
        elif not is_user_code and hasattr(item, "initial"):  # an `Aggregation`, which holds the app's functions
            parts = [item.initial, item.update]
        elif type(item) is tuple or (type(item) is list and not is_user_code):
            # Lists of the application are left out: they may grow at run time, which would change the hash.
            parts = list(item)
        elif isinstance(item, itemgetter | attrgetter) or (
            is_user_code and isinstance(item, str | int | float | bytes)
        ):
            hashed_values.append(item)
        free_slots = max(0, PARTS_MAX - len(queue))
        queue += [(remove_check(part), is_user_code) for part in parts[:free_slots]]
    digest = blake2b(repr(hashed_values).encode(), digest_size=6).hexdigest()
    return f"{sys.implementation.cache_tag} {digest}"


def _get_closure_values(function: FunctionType) -> list[Any]:
    """Return the values of the variables that a function uses from the functions around it."""
    values = []
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # not defined yet
            values.append(cell.cell_contents)
    return values
