"""Joins a Lua script with its libraries, so that a call defines only the functions that it needs.

Redis runs the whole text of a script in each call. So each call allocates every function whose definition it passes,
and the garbage collector frees it again. With all libraries at the top, that costs as much as several commands.

Therefore a function of a library is defined at the start of each branch that uses it, unless it is visible there
already. It is at the top only if it is used outside of all branches. The same holds for the functions that it calls.

    if id ~= topic_id then          if id ~= topic_id then
      return wrong_topic(id)   ─►     local function wrong_topic(stored_id) … end
    end                               return wrong_topic(id)
                                    end

The variables of libraries stay at the top. A moved function sees the variables around its new position, so these must
not hide a name that it uses. tests/engine/test_lua_linker.py checks that for all scripts.
"""

import re
from dataclasses import dataclass, field
from functools import cache

COMMENT_LINE = re.compile(r"^ *--.*\n", re.M)
FUNCTION = re.compile(r"^(local function (\w+)(?:.* end|.*\n(?: .*\n|\n)*end))$", re.M)
"""A function at the top level of a file, and its name. It has one line, or its body is indented."""
TOKEN = re.compile(r"""(--.*|'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|\.\.+|[.:]?\w+)""")
"""A word. Comments, strings and fields are tokens, too, so that their text is not taken for a keyword or a name."""


@dataclass(slots=True)
class Branch:
    """The code after a `then` or an `else`, or a whole text."""

    parts: list[str | Branch] = field(default_factory=list)
    """Its text, and the branches in it."""
    words: set[str] = field(default_factory=set)
    """The words outside of these branches."""


def link(libraries: list[str], body: str) -> str:
    """Return the source of a script, with the variables of its libraries and those of their functions that it uses.

    Each library must come after those that it uses. Comment lines are removed.
    """
    library_source = COMMENT_LINE.sub("", "".join(libraries))
    functions = {name: source for source, name in FUNCTION.findall(library_source)}
    variables = FUNCTION.sub("", library_source)
    return variables + _format_branch(_parse(COMMENT_LINE.sub("", body)), functions)


@cache
def _parse(source: str) -> Branch:
    """Divide Lua code into its branches. Loops and functions belong to the branch around them."""
    whole = Branch()
    open_blocks = [whole]  # for each block that has not ended, the branch to which its code belongs
    text_start = 0
    for token in TOKEN.finditer(source):
        word = token[0]
        branch = open_blocks[-1]
        branch.words.add(word)
        if word in {"do", "function"}:
            open_blocks.append(branch)
        if word in {"end", "else", "elseif"}:
            branch.parts.append(source[text_start : token.start()])
            text_start = token.start()
            open_blocks.pop()
        if word in {"then", "else"}:
            inner = Branch()
            open_blocks[-1].parts += [source[text_start : token.end()], inner]
            text_start = token.end()
            open_blocks.append(inner)
    whole.parts.append(source[text_start:])
    return whole


def _format_branch(branch: Branch, undefined: dict[str, str]) -> str:
    """Return the Lua code of an `if` branch, beginning with the definitions of the library functions that it calls.

    `undefined` has the sources of the functions that are not visible at its start, by name and in their order. One that
    only an inner branch calls is defined there, so that a run which skips that branch does not pay for it.
    """
    texts = []
    remaining = undefined
    if not undefined.keys().isdisjoint(branch.words):  # most branches need none
        used_words = set(branch.words)
        for name in reversed(undefined):  # a function calls only those before it
            if name in used_words:
                used_words |= _parse(undefined[name]).words
        remaining = {name: source for name, source in undefined.items() if name not in used_words}
        for name, source in undefined.items():
            if name in used_words:
                definition = _format_branch(_parse(source), remaining)
                texts.append(f"\n{definition}\n")
    for part in branch.parts:
        text = part if isinstance(part, str) else _format_branch(part, remaining)
        texts.append(text)
    return "".join(texts)
