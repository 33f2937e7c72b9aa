"""Convert docstrings and help texts to Markdown. They have paragraphs, lists, aligned tables and examples."""

import ast
import re
import textwrap

ROW = re.compile(r"(\S+(?: \S+){0,3}?)  +(\S.*)")
"""A name and its description, with two spaces or more between them."""


def markdown(docstring: str) -> list[str]:
    """The blocks of a docstring."""
    blocks = []
    example_margin = 0
    for paragraph in re.split(r"\n\n+", docstring.strip("\n")) if docstring else ():
        text = textwrap.dedent(paragraph)
        if is_python(text) or text.startswith(">>> "):
            # After an empty line, an example can continue in the body of a statement such as `async with`.
            margin = len(paragraph) - len(paragraph.lstrip(" "))
            if not blocks or not blocks[-1].startswith("```python"):
                example_margin = margin
            blocks.append(fenced(textwrap.indent(text, " " * (margin - example_margin)), "python"))
        elif text != paragraph:
            blocks.append(fenced(text))
        elif ROW.match(text) and not text.startswith(("* ", "- ")):
            blocks.append(aligned(text))
        else:
            blocks.append(re.sub(r"^\\\* ", "- ", prose(text), flags=re.M))
    return ["\n\n".join(blocks).replace("\n```\n\n```python\n", "\n\n")] if blocks else []


def is_python(text: str) -> bool:
    """True for an example. A word or a phrase such as "A or B" is none, although it compiles."""
    try:
        ast.parse(text)
    except SyntaxError:
        return False
    return bool(re.search(r"\w[(\[]| = ", text))


def aligned(text: str) -> str:
    """A table of names and descriptions. If a line is neither a row nor continues one, the text keeps its form."""
    lines = re.sub(r"\n +", " ", text).splitlines()
    rows = [ROW.fullmatch(line) or re.fullmatch(r"(\w+_\w+) (.*)", line) for line in lines]  # a name fills its column
    if not all(rows):
        return fenced(text)
    return table(["", ""], [[f"`{row[1]}`", prose(row[2])] for row in rows if row])


def fenced(text: str, language: str = "text") -> str:
    """A block of code."""
    return f"```{language}\n{text}\n```"


def prose(text: str) -> str:
    """Escape what Markdown would take for HTML or emphasis. Paths of pages become links."""
    parts = re.split(r"(`[^`]*`)", text)
    for index in range(0, len(parts), 2):
        plain = re.sub(r"[*\\]|\b__?(?=\w)", lambda found: "\\" + "\\".join(found[0]), parts[index])
        parts[index] = re.sub(r"\bdocs/([\w/-]+\.md(?:#[\w-]+)?)", r"[\1](../\1)", plain.replace("<", "&lt;"))
    return "".join(parts)


def table(head: list[str], rows: list[list[str]]) -> str:
    """A Markdown table."""
    lines = [" | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in row) for row in [head, *rows]]
    return "\n".join([f"| {lines[0]} |", "|---" * len(head) + "|", *(f"| {line} |" for line in lines[1:])])


def page(title: str, source: str, *blocks: str) -> str:
    """A generated page."""
    return "\n\n".join([f"# {title}", f"<!-- `make docs` generates this page from {source}. -->", *blocks]) + "\n"
