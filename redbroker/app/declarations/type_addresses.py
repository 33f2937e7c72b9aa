"""Says where a program has a type, so that the check of its next version finds the new form of that type.

list[Price]  ─►  ["builtins:list", "shop.models:Price"]
"""

import json
import sys
from types import NoneType
from typing import Any, TypeAliasType, get_args, get_origin

NO_ADDRESS = "?"


def format_type_address(annotation: Any) -> str:
    """Return the address of a type. A part that is no class or alias, as in a `Literal`, cannot be found again."""
    return json.dumps(_locate(annotation))


def find_type(address: str, app_module: str) -> Any:
    """Return the type with this address in this process. Raises LookupError if it has none. It imports nothing.

    A class is also looked for in `app_module`, which the other process may have run as `__main__`.
    """
    try:
        return _find(json.loads(address), app_module)
    except (ValueError, TypeError, AttributeError, RecursionError) as error:
        raise LookupError(address) from error


def _locate(annotation: Any) -> Any:
    if annotation is None or annotation is NoneType:
        return None
    if origin := get_origin(annotation):
        return [_locate(part) for part in (origin, *get_args(annotation))]
    if isinstance(annotation, type):
        return f"{annotation.__module__}:{annotation.__qualname__}"
    if isinstance(annotation, TypeAliasType):
        return f"{annotation.__module__}:{annotation.__name__}"
    return NO_ADDRESS


def _find(location: Any, app_module: str) -> Any:
    if location is None:
        return None
    if isinstance(location, list):
        origin, *arguments = [_find(part, app_module) for part in location]
        return origin[tuple(arguments)]
    module, _, path = location.partition(":")
    for module_name in (module, app_module):
        found: Any = sys.modules.get(module_name)
        for name in path.split("."):
            found = getattr(found, "__dict__", {}).get(name)
        if isinstance(found, type | TypeAliasType):
            return found
    raise LookupError(location)
