"""Finds the `redbroker` commands in the messages of the source code and in the templates of the console."""

import ast
import html
import re
from collections.abc import Iterator
from typing import NamedTuple

PLACEHOLDER = re.compile("\0(.*?)\1", re.DOTALL)
"""Marks the source of an expression in a text."""
_PERCENT_FIELD = re.compile(r"%[.\d]*[sdrfg]")
_FORMAT_FIELD = re.compile(r"\{(\w+)\}")
_START = re.compile(r"(?<![\w./-])(?<!from )redbroker (?=[a-z\0])")
_END = re.compile(r"[`)\n]|</|[,;:.](?: |$)| \(| {2}| [|>] | (?:and|or|to|shows|with) ")


class Proposal(NamedTuple):
    """A command in a text."""

    line_number: int
    command: str
    """What follows `redbroker`, with placeholders."""
    is_code: bool
    """Whether it is in backticks or in `<code>`."""
    is_quoted: bool = False
    """Whether `format_command` writes it."""
    following: str = ""
    """The character after it."""


def find_in_module(source: str) -> Iterator[Proposal]:
    """Find the commands in all strings but docstrings."""
    tree = ast.parse(source)
    texts = list(_read_texts(tree))
    for line_number, text in texts:
        yield from _find_in_text(line_number, text)
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "format_command":
            words = list(node.args)
            for keyword in node.keywords:
                words += keyword.value.elts if isinstance(keyword.value, ast.List) else [keyword.value]
            command = " ".join(map(_read_string, words))
            following = "".join(text.partition(_mark(node))[2][:1] for _, text in texts)[:1]
            yield Proposal(node.lineno, command, is_code=False, is_quoted=True, following=following)


def find_in_template(source: str) -> Iterator[Proposal]:
    """Find the commands in a Jinja template."""
    for line_number, line in enumerate(source.splitlines(), 1):
        line = re.sub(r"\{#.*?#\}|\{%.*?%\}", "", line)
        line = re.sub(r"\{\{ *(.*?) *\}\}", "\0\\1\1", line)
        yield from _find_in_text(line_number, html.unescape(line).replace("<code>", "`"))


def _find_in_text(line_number: int, text: str) -> Iterator[Proposal]:
    for start in _START.finditer(text):
        rest = text[start.end() :]
        without_expressions = PLACEHOLDER.sub(lambda match: "x" * len(match[0]), rest)
        end = _END.search(without_expressions)
        command = rest[: end.start()] if end else rest
        is_code = text[: start.start()].endswith("`")
        yield Proposal(line_number, command.strip(), is_code, following=end[0][0] if end else "")


def _read_texts(node: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield each string with its line number, and with placeholders for what is filled in."""
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):  # a docstring
        return
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.JoinedStr):
        yield node.lineno, _read_string(node)
        children = [part.value for part in node.values if isinstance(part, ast.FormattedValue)]
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.lineno, _FORMAT_FIELD.sub("\0\\1\1", node.value)
    elif isinstance(node, ast.Call):
        for index, argument in enumerate(node.args):
            if isinstance(argument, ast.Constant) and _PERCENT_FIELD.search(str(argument.value)):
                yield argument.lineno, _fill_log_message(str(argument.value), node.args[index + 1 :])
                children.remove(argument)
    for child in children:
        yield from _read_texts(child)


def _read_string(node: ast.expr) -> str:
    if isinstance(node, ast.Constant):
        return str(node.value)
    if isinstance(node, ast.JoinedStr):
        return "".join(map(_read_string, node.values))
    return _mark(node.value if isinstance(node, ast.FormattedValue) else node)


def _fill_log_message(message: str, arguments: list[ast.expr]) -> str:
    placeholders = map(_mark, arguments)
    return _PERCENT_FIELD.sub(lambda field: next(placeholders, "\0unknown\1"), message)


def _mark(expression: ast.expr) -> str:
    return f"\0{ast.unparse(expression)}\1"
