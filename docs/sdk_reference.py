"""Generate the reference of the SDK from docstrings. It has all that tests/interface promises to keep."""

import enum
import functools
import inspect
import re
from collections.abc import Iterator
from typing import Any

from docs.docstrings import fenced, markdown, page, prose, table
from docs.sdk_settings import MAIN, format_type
from tests.interface.sdk import INTERNAL, Field, Public, everything, read_signature

LATE_MODULE = re.compile(r"\b(handlers|jobs|sets|streams)\.(?=[A-Z])")
"""Annotations name the classes of features through modules that are imported late. Users do not."""
PARTS = {
    "errors": ("Errors", "sdk.md", r"Error\b|ErrorCode|Aborted|Fenced|RequestFailed|RequestTimeout"),
    "testing": ("Tests", "testing.md", r"\.testing\.|pytest_plugin|ManualClock"),
    "blocking": ("Without async", "clients.md", r"blocking|Blocking"),
    "jobs": ("Queues and jobs", "queues.md", r"SoftTimeout|\.jobs\."),
    "streams": ("Streams and tables", "streams.md", r"\.streams\.|WindowedKey"),
    "schemas": ("Schemas", "schemas.md", r"\.schemas\."),
    "app": ("Apps, topics and handlers", "sdk.md", r"\.app\.(?!wiring)|\.outbox\.|tracing|History"),
    "clients": ("Producer, Consumer and Admin", "clients.md", r""),
}
"""Title and guide of each page. A class is on the first page whose pattern is in its module or name."""
FIRST = (
    "RedBroker",
    "TypedTopic",
    "Producer",
    "Consumer",
    "Admin",
    "Queue",
    "Stream",
    "Table",
    "AppTest",
    "KafkaError",
)
PROTOCOLS = {
    "__aenter__": "async with",
    "__enter__": "with",
    "__aiter__": "async for",
    "__iter__": "for",
    "__await__": "await",
    "__len__": "len()",
    "__contains__": "in",
    "__getitem__": "[]",
    "__anext__": "anext()",
    "__next__": "next()",
}
ASYNC_CLASSES = {"BlockingApp": "RedBroker", "BlockingFunction": "JobFunction", "BlockingTopic": "TypedTopic"}
"""The async class of a blocking one, unless its name only lacks the prefix."""
WITHOUT_ASYNC = """\
A blocking method has the arguments, result and errors of the async method that its row links to. Call it without
`await`, and write `with` and `for` instead of `async with` and `async for`. Only methods that differ in more than
that have a section here. In a blocking transaction, `t.send` returns None instead of a `Delivery`.

You need not start an app to use `.blocking`. If the app does not run in this process, the first call starts it in a
thread, as `app.sending` would. A call that would block the event loop of the app raises RuntimeError."""


@functools.cache
def parts() -> dict[str, list[Public]]:
    """The classes and functions of each page, the most used ones first."""
    found: dict[str, list[Public]] = {part: [] for part in PARTS}
    for each in sorted(everything(), key=lambda each: ((*FIRST, each.name).index(each.name), each.name.lower())):
        path = f"{each.value.__module__}.{each.value.__name__}"
        found[next(part for part, (_, _, pattern) in PARTS.items() if re.search(pattern, path))].append(each)
    return found


def sdk_page(part: str) -> str:
    """The page of one of `PARTS`."""
    title, guide, _ = PARTS[part]
    blocks = [f"New to this part? Read [the guide](../guides/{guide}) first."]
    if part == "blocking":
        blocks.append(WITHOUT_ASYNC)
    blocks.append(", ".join(f"[`{public.name}`](#{format_anchor(public.name)})" for public in parts()[part]))
    for public in parts()[part]:
        blocks += section(public)
    return page(f"SDK: {title}", "docstrings", *blocks)


def format_anchor(name: str) -> str:
    """Return the anchor of a class, function or method."""
    return name.lower().replace(".", "")


def format_link(public: Public, method: str) -> str:
    """Return a link to the section of a method."""
    part = next(part for part, classes in parts().items() if public in classes)
    name = f"{public.name}.{method}"
    return f"[`{name}`](sdk-{part}.md#{format_anchor(name)})"


def list_public() -> list[Public]:
    """Return the classes and functions of all pages."""
    return [public for classes in parts().values() for public in classes]


def section(public: Public) -> Iterator[str]:
    """A function, or a class with its fields and methods."""
    name = public.name
    value = public.value
    yield f"## `{name}`"
    lines = [f"from {public.module} import {value.__name__}"] if public.module else []
    if public.is_called:
        lines.append(signature(value.__name__, value))
    if lines:
        yield fenced("\n\n".join(lines), "python")
    text = inspect.getdoc(value) or ""
    rows = {}
    for row in re.finditer(r"^(\w+)  +(.*(?:\n +.*)*)\n?", text, re.M):
        if row[1] in public.members or row[1] in INTERNAL.get(name, "").split():  # for the table of attributes
            text = text.replace(row[0], "")
            rows[row[1]] = row[2]
    yield from markdown(text)
    if not inspect.isclass(value):
        return
    if issubclass(value, enum.Enum):
        yield table(["name", "value"], [[f"`{each.name}`", str(each.value)] for each in value])
    elif issubclass(value, Exception):
        yield f"A subclass of {' and '.join(f'`{base.__name__}`' for base in value.__bases__)}."
    if uses := [f"`{PROTOCOLS[each]}`" for each in public.members if each in PROTOCOLS]:
        yield f"It supports {', '.join(uses)}."
    fields = {name: member for name, member in public.members.items() if isinstance(member, Field)}
    if issubclass(value, Exception):  # its section names the base class, which shows the attributes of both
        for base in list_bases(public):
            fields = {name: kind for name, kind in fields.items() if name in rows or name not in base.members}
    if fields:
        attributes = [field(value, name, kind, rows.get(name, "")) for name, kind in fields.items()]
        yield table(["attribute", "type", ""], attributes)
    yield from describe_methods(public)


def list_bases(public: Public) -> list[Public]:
    """Return the base classes that have a section of their own."""
    return [base for base in list_public() if base.value in public.value.__mro__[1:]]


def describe_methods(public: Public) -> Iterator[str]:
    """Yield a table of the blocking methods that only wait for an async one, and a section for each other method."""
    rows = []
    blocks = []
    for name, member in public.members.items():
        function = getattr(member, "__func__", member)
        if isinstance(member, Field) or (name in PROTOCOLS and not function.__doc__):
            continue
        if async_class := find_async_class(public, name):
            rows.append([f"`{public.name}.{name}`", format_link(async_class, name)])
            continue
        blocks.append(f"### `{public.name}.{name}`")
        if bases := [base for base in list_bases(public) if base.members.get(name) is member]:
            blocks.append(f"See {format_link(bases[0], name)}.")
        else:
            blocks.append(fenced(signature(name, function, bound=not isinstance(member, staticmethod)), "python"))
            blocks += markdown(inspect.getdoc(function) or "")
    if rows:
        yield table(["method", "blocking form of"], rows)
    yield from blocks


def find_async_class(public: Public, method: str) -> Public | None:
    """Return the async class of a blocking one if both have this method with the same signature, and else None."""
    name = ASYNC_CLASSES.get(public.name) or re.sub(r"^blocking\.|^Blocking", "", public.name)
    if name == public.name:
        return None
    async_class = next(other for other in list_public() if other.name == name)
    if method not in async_class.members:
        return None
    blocking_signature = str(read_signature(public.members[method]))
    async_signature = str(read_signature(async_class.members[method]))
    return async_class if blocking_signature == async_signature.replace("AsyncIterator", "Iterator") else None


def field(cls: type, name: str, found: Field, text: str) -> list[str]:
    """The row of an attribute. The docstring of a property or field replaces `text`, from that of its class."""
    value = inspect.getattr_static(cls, name, None)
    if isinstance(value, property):
        text = inspect.getdoc(value) or text
    else:
        below = re.search(rf'^    {name}: .*\n    """((?s:.*?))"""', source_of(cls), re.M)
        text = below[1] if below else text
    return [
        f"`{name}`",
        " or ".join(f"`{each}`" for each in re.split(r" \| (?![^\[]*\])", found.kind) if each),
        prose(text),
    ]


source_of = functools.cache(inspect.getsource)


def signature(name: str, value: Any, *, bound: bool = False) -> str:
    """A signature as in the code: on one line, or with a line for each parameter."""
    found = read_signature(value)
    parameters = [
        each.replace(annotation=shown(each.annotation, is_type=True), default=shown(each.default))
        for each in found.parameters.values()
    ][bound:]
    result = (
        "" if inspect.isclass(value) or found.return_annotation is found.empty else f" -> {found.return_annotation}"
    )
    result = LATE_MODULE.sub("", result)
    result = re.sub(r"Coroutine\[Any, Any, (.*)\]", r"\1", result)  # a function that is only marked as async
    words = [LATE_MODULE.sub("", str(parameter)) for parameter in parameters]
    kinds = [each.kind for each in parameters]
    if inspect.Parameter.KEYWORD_ONLY in kinds and inspect.Parameter.VAR_POSITIONAL not in kinds:
        words.insert(kinds.index(inspect.Parameter.KEYWORD_ONLY), "*")
    if count := kinds.count(inspect.Parameter.POSITIONAL_ONLY):
        words.insert(count, "/")
    if name == "RedBroker":  # as an editor expands `**settings`
        words[-1:-1] = ["*", *(f"{keyword}: {format_type(keyword)} = ..." for keyword in MAIN)]
    head = "class" if inspect.isclass(value) else "async def" if inspect.iscoroutinefunction(value) else "def"
    line = f"{head} {name}({', '.join(words)}){result}"
    return (
        line if len(line) <= 88 else "\n".join([f"{head} {name}(", *(f"    {each}," for each in words), f"){result}"])
    )


class Code(str):
    """Text that a signature shows without quotes."""

    __repr__ = str.__str__


def shown(value: Any, *, is_type: bool = False) -> Any:
    """An annotation or a default, without modules and addresses."""
    if value is inspect.Parameter.empty:
        return value
    text = getattr(value, "__forward_arg__", value)
    text = text if is_type and isinstance(text, str) else repr(text)
    text = re.sub(r"<(?:class '|function )(?:\w+\.)*(\w+)[^>]*>", r"\1", text).replace("typing.", "")
    return Code(re.sub(r"<.* at 0x\w+>", "...", text))
