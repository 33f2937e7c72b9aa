"""Generate the reference of the SDK from docstrings. It has all that tests/interface promises to keep."""

from __future__ import annotations

import enum
import functools
import inspect
import re
from collections.abc import Iterator
from typing import Any

from docs.docstrings import fenced, markdown, page, prose, table
from tests.interface.sdk import INTERNAL, Field, Public, everything

PARTS = {
    "errors": ("Errors", "sdk.md", r"Error\b|ErrorCode|Aborted|Fenced"),
    "testing": ("Tests", "testing.md", r"\.testing\.|pytest_plugin|ManualClock"),
    "blocking": ("Without async", "clients.md", r"blocking|Blocking"),
    "jobs": ("Queues and jobs", "queues.md", r"SoftTimeout|\.jobs\."),
    "streams": ("Streams and tables", "streams.md", r"\.streams\."),
    "schemas": ("Schemas", "schemas.md", r"\.schemas\."),
    "app": ("Apps, topics and handlers", "sdk.md", r"\.app\.|tracing"),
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
    names = ", ".join(f"[`{each.name}`](#{each.name.lower().replace('.', '')})" for each in parts()[part])
    blocks = [block for each in parts()[part] for block in section(each)]
    return page(
        f"SDK: {title}", "docstrings", f"New to this part? Read [the guide](../guides/{guide}) first.", names, *blocks
    )


def section(public: Public) -> Iterator[str]:
    """A function, or a class with its fields and methods."""
    name = public.name
    value = public.value
    yield f"## `{name}`"
    lines = [f"from {public.module} import {value.__name__}"] if public.module else []
    if lines := lines + ([signature(value.__name__, value)] if public.is_called else []):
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
    if fields := [
        field(value, each, kind, rows.get(each, "")) for each, kind in public.members.items() if isinstance(kind, Field)
    ]:
        yield table(["attribute", "type", ""], fields)
    for each, member in public.members.items():
        function = getattr(member, "__func__", member)
        if not isinstance(member, Field) and (each not in PROTOCOLS or function.__doc__):
            yield f"### `{name}.{each}`"
            yield fenced(signature(each, function, bound=not isinstance(member, staticmethod)), "python")
            yield from markdown(inspect.getdoc(function) or "")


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
    found = inspect.signature(value)
    parameters = [
        each.replace(annotation=shown(each.annotation, is_type=True), default=shown(each.default))
        for each in found.parameters.values()
    ][bound:]
    result = (
        "" if inspect.isclass(value) or found.return_annotation is found.empty else f" -> {found.return_annotation}"
    )
    result = result.replace("streams.", "").replace("-> sets.", "-> ")
    words = [str(parameter).replace(": streams.", ": ") for parameter in parameters]
    kinds = [each.kind for each in parameters]
    if inspect.Parameter.KEYWORD_ONLY in kinds and inspect.Parameter.VAR_POSITIONAL not in kinds:
        words.insert(kinds.index(inspect.Parameter.KEYWORD_ONLY), "*")
    if count := kinds.count(inspect.Parameter.POSITIONAL_ONLY):
        words.insert(count, "/")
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
