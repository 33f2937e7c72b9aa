"""Finds the differences between two lists that break a program, a script or a dashboard.

    redbroker topic add-partitions --to: int required
    redbroker_requests_total: counter {api, error}     more words may be added between braces
    REDBROKER_PORT: {int} = 9092 from 0 to 65535       limits may become wider
    Admin.seek(name, offsets) -> await dict            arguments may be added if calls need not name them

All new lines are additions, except for an option or argument that an existing command requires.
"""

import ast
import re
from collections.abc import Iterable, Iterator

SET = re.compile(r"\{([^}]*)\}")
LIMIT = re.compile(r" (from|to) ([\d.]+)")
REQUIRED = " required"


def breaks(old: Iterable[str], new: Iterable[str]) -> Iterator[str]:
    """A sentence for each difference."""
    before, after = ({name_of(line): line for line in lines} for lines in (old, new))
    for name, line in before.items():
        if name not in after:
            yield f"{name} is gone"
        elif "(" in name:
            yield from (f"{name}: {each}" for each in call_breaks(line, after[name]))
        elif line != name and not fits(line, after[name]):  # a JSON value that was always null can get a kind
            yield f"{name} has changed: it was {line.partition(': ')[2]!r}, and is {after[name].partition(': ')[2]!r}"
    for name, line in after.items():
        command = name.rpartition(" ")[0]
        if name not in before and line.endswith(REQUIRED) and command in before:
            yield f"{name} is new and required: existing calls of {command!r} do not have it"


def name_of(line: str) -> str:
    """The part of a line that identifies it."""
    name = re.split(r": |\(", line, maxsplit=1)[0]
    return f"{name}()" if line.startswith(f"{name}(") else name


def fits(old: str, new: str) -> bool:
    """Whether the new line allows all that the old one did: it has more words, wider limits, or requires less."""
    kept = all(words_of(one) <= words_of(other) for one, other in zip(SET.findall(old), SET.findall(new), strict=False))
    (least, most), (new_least, new_most) = map(limits_of, (old, new))
    old, new = (LIMIT.sub("", SET.sub("{}", line)) for line in (old, new))
    return kept and new_least <= least and most <= new_most and new in (old, old.removesuffix(REQUIRED))


def limits_of(line: str) -> tuple[float, float]:
    """The smallest and the largest value that a setting accepts."""
    limits = dict(LIMIT.findall(line))
    return float(limits.get("from", "-inf")), float(limits.get("to", "inf"))


def words_of(text: str) -> set[str]:
    """The words between two braces."""
    return set(filter(None, text.split(", ")))


def call_breaks(old: str, new: str) -> Iterator[str]:
    """Why some calls of a function fail or do something else."""
    (before, result), (after, new_result) = map(parsed, (old, new))
    if result != new_result:
        yield f"it returned {result!r}, and returns {new_result!r}"
    places, new_places = ([each.arg for each in [*args.posonlyargs, *args.args]] for args in (before, after))
    keywords, new_keywords = ({each.arg for each in [*args.args, *args.kwonlyargs]} for args in (before, after))
    for place, name in enumerate(places):
        if new_places[place : place + 1] != [name]:
            yield f"{name} is no longer argument {place + 1}"
    yield from (f"{name} is no longer a keyword argument" for name in sorted(keywords - new_keywords))
    defaults, new_defaults = map(defaults_of, (before, after))
    for name, default in new_defaults.items():
        if default is None and defaults.get(name, "") is not None:
            yield f"{name} is required, and was not"
        elif defaults.get(name) not in (None, default):
            yield f"the default of {name} was {defaults[name]}, and is {default}"
    for what in ("vararg", "kwarg"):
        if getattr(before, what) and not getattr(after, what):
            yield f"it no longer accepts {'*' if what == 'vararg' else '**'}{getattr(before, what).arg}"


def parsed(line: str) -> tuple[ast.arguments, str]:
    """The arguments of a function, and what it returns."""
    call, _, result = line.partition(" -> ")
    [function] = ast.parse(f"def f{call[call.index('(') :]}: ...").body
    assert isinstance(function, ast.FunctionDef)
    return function.args, result


def defaults_of(args: ast.arguments) -> dict[str, str | None]:
    """The default of each argument. None: it has none, and must be given."""
    places = [*args.posonlyargs, *args.args]
    values = [*[None] * (len(places) - len(args.defaults)), *args.defaults, *args.kw_defaults]
    return {
        each.arg: None if value is None else ast.unparse(value)
        for each, value in zip([*places, *args.kwonlyargs], values, strict=True)
    }
