"""What the reference of the SDK shows: functions, and classes with their methods and fields."""

import ast
import enum
import functools
import importlib
import inspect
import re
import sys
import textwrap
from annotationlib import Format
from collections.abc import Container, Iterable, Iterator
from typing import Any, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.late_module import LateModule

MODULES = ("redbroker", "redbroker.blocking", "redbroker.pytest_plugin")
FUNCTIONS = {"processing": "redbroker.client.tracing"}
"""Functions of other modules that the documentation names."""
PACKAGES = (
    "redbroker.admin.client",
    "redbroker.admin.erasure.request",
    "redbroker.app",
    "redbroker.client",
    "redbroker.features.jobs.app",
    "redbroker.features.outbox",
    "redbroker.features.schemas.app",
    "redbroker.features.streams",
    "redbroker.base.types",
    "redbroker.base.errors",
)
"""Classes from here are listed if a listed function returns them."""
PROTOCOLS = {
    "__aenter__",
    "__aiter__",
    "__anext__",
    "__await__",
    "__call__",
    "__contains__",
    "__enter__",
    "__getitem__",
    "__iter__",
    "__len__",
    "__next__",
}
INTERNAL = {
    "Admin": "async_class cancels_calls config",
    "AppTest": "app",
    "Application": "is_sorted keep operations orders part_of starts stored stored_as tables unused",
    "Connection": "api engine logs_risks",
    "Consumer": "async_class cancels_calls commits config membership",
    "Delivery": "__init__",
    "FunctionSender": "queue signature",
    "History": "__init__ attempts due_ms group",
    "JobError": "__init__",
    "Job": "followed",
    "Inbox": "__init__",
    "JobFunction": "__init__ queue signature",
    "JobSet": "__init__",
    "KeyContext": "__init__ is_by_clock timer",
    "Operation": "arguments code keep named place",
    "Outbox": "__init__",
    "Producer": "async_class cancels_calls config sessions",
    "Queue": "app begin create keep_schedules options result_type schedules sender workers",
    "RequestFailed": "__init__",
    "RequestTimeout": "__init__",
    "SentJob": "__init__",
    "SessionWindows": "open_ms",
    "SettingsError": "__init__",
    "SlidingWindows": "open_ms",
    "StoredState": "keep",
    "Stream": "__init__",
    "SubtopologyDescription": "keep",
    "Table": "__init__ readable stream_type view with_old",
    "TimeWindows": "closed end_ms layout open_ms starts",
    "Topology": "__init__ add internal new_name nodes origins sources stored types",
    "TypedTopic": "__init__ check_types has_own_keys has_schemas is_untyped new_partitions schemas serdes state_serdes"
    " types value_type",
    "Work": "open results",
    "WorkLoop": "leave",
}
"""The members that are meant for other modules of this package. The reference leaves them out."""


class Field(NamedTuple):
    """A field of a class, with the module that knows its type. `kind` is empty if nothing says it."""

    kind: str
    module: str


def sdk() -> Iterator[str]:
    """All lines: the names to import, and what they have. Some classes cannot be imported: that of `app.queue()`."""
    public = dict(_public())
    yield from (f"from {module} import {name}" for module, name in public.values())
    yield from (f"{name}{_signature(value)}" for value, (_, name) in public.items() if not inspect.isclass(value))
    for cls in _classes(public):
        yield from _class(cls, public)


def calls() -> Iterator[tuple[str, Any]]:
    """All that programs call, with their names: functions, classes and methods."""
    public = dict(_public())
    yield from ((name, value) for value, (_, name) in public.items() if not inspect.isclass(value))
    for cls in _classes(public):
        if _has_constructor(cls, public):
            yield _name(cls), cls
        members = ((name, value) for name, value in _members(cls) if not isinstance(value, Field))
        yield from ((f"{_name(cls)}.{name}", getattr(value, "__func__", value)) for name, value in members)


class Public(NamedTuple):
    """A function or class for the reference. `module` is empty if programs do not import it, but get its objects."""

    name: str
    value: Any
    module: str
    is_called: bool
    members: dict[str, Any]


def everything() -> Iterator[Public]:
    """All functions and classes."""
    public = dict(_public())
    for value, (module, name) in public.items():
        if not inspect.isclass(value):
            yield Public(name, value, module, module != "redbroker.pytest_plugin", {})
    for cls in _classes(public):
        members = {} if issubclass(cls, enum.Enum) else dict(_members(cls))
        is_called = _has_constructor(cls, public) and not issubclass(cls, enum.Enum)
        yield Public(_name(cls), cls, public.get(cls, ("",))[0], is_called, members)


def _classes(public: Iterable[Any]) -> Iterator[type]:
    """The classes among these, and all that their functions return."""
    waiting = [each for value in public for each in ([value] if inspect.isclass(value) else _returned(value))]
    known = set()
    while waiting:
        cls = waiting.pop()
        if cls not in known:
            known.add(cls)
            yield cls
            waiting += [each for _, value in _members(cls) for each in _returned(value)]


def _public() -> Iterator[tuple[Any, tuple[str, str]]]:
    """Each name that programs can import, with its module."""
    for module_name in MODULES:
        module = importlib.import_module(module_name)
        for name in getattr(module, "__all__", None) or dir(module):
            value = getattr(module, name)
            if name[0] != "_" and getattr(value, "__module__", "").startswith("redbroker"):
                yield value, (module_name, name)
    for name, module_name in FUNCTIONS.items():
        yield getattr(importlib.import_module(module_name), name), (module_name, name)


def _name(cls: type) -> str:
    return f"{'blocking.' * cls.__module__.endswith('.blocking')}{cls.__name__}"


def _has_constructor(cls: type, public: Container[type]) -> bool:
    return (cls in public or issubclass(cls, tuple)) and "__init__" not in INTERNAL.get(cls.__name__, "")


def _class(cls: type, public: Container[type]) -> Iterator[str]:
    name = _name(cls)
    bases = {base.__name__ for base in cls.__mro__[1:-1] if base in public or base.__module__ in ("builtins", "enum")}
    if bases := bases - {"BaseException", "ReprEnum"}:
        yield f"{name}: {{{', '.join(sorted(bases))}}}"
    if issubclass(cls, enum.Enum):
        yield from (f"{name}.{each.name}: {each.value!r}" for each in cls)
        return
    if _has_constructor(cls, public):
        yield f"{name}{_signature(cls)}"
    for each, value in _members(cls):
        if isinstance(value, Field):
            yield f"{name}.{each}: {value.kind}" if value.kind else f"{name}.{each}"
        else:
            yield f"{name}.{each}{_signature(value, bound=not isinstance(value, staticmethod))}"


def _find_own_attribute(node: ast.AST) -> str | None:
    """Return the name of the attribute if a node is the target of an assignment to `self.NAME`, and otherwise None."""
    match node:
        case ast.Attribute(ast.Name("self"), name, ast.Store()):
            return name
    return None


def _members(cls: type) -> Iterator[tuple[str, Any]]:
    """Methods and fields. A property is a field, too."""
    found: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        if base.__module__.startswith("redbroker"):
            if "__init__" in vars(base) and "<string>" not in base.__init__.__code__.co_filename:
                found = {name: Field(kind, base.__module__) for name, kind in _assigned(base.__init__).items()} | found
            kinds = read_annotations(base)
            found |= {name: Field(_text(kind), base.__module__) for name, kind in kinds.items()}
            for name, value in vars(base).items():
                if isinstance(value, property):
                    found[name] = Field(_text(read_annotations(value.fget).get("return")), base.__module__)
                elif isinstance(value, functools.cached_property):
                    found[name] = Field(_text(read_annotations(value.func).get("return")), base.__module__)
                elif callable(value) or isinstance(value, classmethod | staticmethod):
                    found[name] = value
    internal = INTERNAL.get(cls.__name__, "").split()
    if issubclass(cls, KafkaError):
        internal.append("kind")
    for name, value in found.items():
        if (name[0] != "_" or name in PROTOCOLS) and name not in internal:
            yield name, value


def _assigned(init: Any) -> dict[str, str]:
    """The attributes that a constructor sets on `self`, with their classes where it creates an object."""
    found: dict[str, str] = {}
    for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(init)))):
        if name := _find_own_attribute(node):
            found.setdefault(name, "")
        elif isinstance(node, ast.Assign):
            value = node.value.body if isinstance(node.value, ast.IfExp) else node.value
            made = value.func.id if isinstance(value, ast.Call) and isinstance(value.func, ast.Name) else ""
            names = [name for target in node.targets if (name := _find_own_attribute(target))]
            found |= dict.fromkeys(names, made if made[:1].isupper() else "")
    return found


def read_annotations(value: Any) -> dict[str, str]:
    """Return the annotations of a class or function as the code writes them, without the internal `kind` of errors."""
    return inspect.get_annotations(value, format=Format.STRING)


def read_signature(value: Any) -> inspect.Signature:
    """Return a signature whose annotations are as the code writes them."""
    signature = inspect.signature(value, annotation_format=Format.STRING)
    if inspect.isclass(value) and value.__init__ is KafkaError.__init__:
        return signature.replace(parameters=[each for each in signature.parameters.values() if each.name != "kind"])
    return signature


def _signature(value: Any, *, bound: bool = False) -> str:
    value = getattr(value, "__func__", value)
    found = read_signature(value)
    bare = [each.replace(annotation=inspect.Parameter.empty) for each in found.parameters.values()][bound:]
    shown = str(found.replace(parameters=bare, return_annotation=inspect.Signature.empty))
    shown = re.sub(r"<class '(?:\w+\.)*(\w+)'>", r"\1", shown).replace("typing.", "")
    result = found.return_annotation
    if inspect.isclass(value) or result is inspect.Signature.empty:
        return shown
    return f"{shown} -> {'await ' * inspect.iscoroutinefunction(value)}{_text(result)}"


def _text(annotation: Any) -> str:
    """An annotation without the parameters of our own generic types, which only type checkers use."""
    text = getattr(annotation, "__forward_arg__", annotation)
    text = re.sub(r"\b(handlers|jobs|sets|streams)\.", "", text)  # modules that are imported late
    parameters = r"\[[^][]*\]"
    for _ in range(3):  # they can have parameters of their own
        parameters = rf"\[(?:[^][]|{parameters})*\]"
    own_type = r"\b(Flow|Stream|Table|Grouped\w*|GlobalTable|Windowed|\w*Queue|\w*Topic)"
    return re.sub(rf"{own_type}{parameters}(?=$|\])", r"\1", text)


def _returned(value: Any) -> Iterator[type]:
    """The classes that a function returns, or that a field has."""
    if not isinstance(value, Field):
        function = inspect.unwrap(getattr(value, "__func__", value))
        value = Field(read_annotations(function).get("return", ""), function.__module__)
    for name in re.findall(r"\w+", value.kind):
        home = _imports(value.module).get(name, value.module)
        found = getattr(sys.modules.get(home) or importlib.import_module(home), name, None)
        if inspect.isclass(found) and found.__module__.startswith(PACKAGES):
            yield found


@functools.cache
def _imports(module: str) -> dict[str, str]:
    """The names that a module imports, also those for type checkers only."""
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    homes = {alias.name: node.module or "" for node in imports for alias in node.names}
    for value in vars(sys.modules[module]).values():
        if isinstance(value, LateModule):
            late_names = vars(importlib.import_module(value._name))
            homes = dict.fromkeys(late_names, value._name) | _imports(value._name) | homes
    return homes
