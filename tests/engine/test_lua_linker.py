"""Scripts define the functions of libraries only where they need them, and each name keeps its meaning."""

import re

import pytest
from lupa import lua51

from redbroker.engine.lua_linker import FUNCTION, link
from redbroker.engine.scripts import joined_script, list_libraries, read_contract, script
from tests.support.lua_files import list_script_files

pytestmark = pytest.mark.slow


LIBRARY = """\
local calls = 0
local function count() calls = calls + 1 return calls end

-- A comment: if it has keywords, then they end nothing.
local function twice(n)
  if n > 1 then count() end

  return 2 * n
end
local function sum(n)
  if n == 0 then return 0 end
  return twice(n) + sum(n - 1)
end
"""
BODIES = [
    "return sum(n), count()",
    "if n == 0 then return count() elseif twice(n) == 2 then return sum(n) else return sum(n) + count() end",
    "if n > 0 then count() end if n > 1 then twice(n) end return calls",
    "if n > 0 then for _ = 1, n do count() end return twice(n) end return 'then'..twice(n)",
    "local function own() if n > 1 then return sum(n) end return twice(n) end return own()",
    "repeat if n > 0 then n = twice(n) end until count() > 2 return n",
    "if n > 0 then -- end\n return 'it\\'s -- the end', \"else'\", pcall(sum, n) end",
]
GLOBALS = {"redis", "string", "math", "table", "struct", "cjson", "tonumber", "unpack", "select", "ipairs", "pairs"}


@pytest.mark.parametrize("body", BODIES)
def test_a_linked_script_returns_the_same_as_with_its_library_at_the_top(body: str) -> None:
    lua = lua51.LuaRuntime()
    for n in range(4):
        text = f"local n = {n}\n{body}"
        assert lua.execute(link([LIBRARY], text)) == lua.execute(LIBRARY + text)


def test_a_function_is_defined_only_in_the_branch_that_uses_it() -> None:
    source = link([LIBRARY], "if rare then return twice(1), twice(2), range.sum, 'sum' end")
    assert re.findall(r"then|function \w+", source) == ["then", "function twice", "then", "function count"]


def list_variables(code: str) -> set[str]:
    """Return the names of all local variables, loop variables and parameters."""
    lists = re.findall(r"(?:\blocal (?!function)|\bfor |\bfunction ?\w*\()(\w+(?:,\s+\w+)*)", code)
    return set(re.findall(r"\w+", " ".join(lists)))


def test_no_variable_hides_a_name_that_a_moved_function_uses() -> None:
    for path in list_script_files():
        libraries = re.sub(" *--.*", "", "".join(library.read_text() for library in list_libraries(path)))
        body = re.sub("--.*", "", path.read_text())
        functions = FUNCTION.findall(libraries)
        assert len(functions) == libraries.count("\nlocal function"), path.name
        top_names = [name for _, name in functions] + list(list_variables(FUNCTION.sub("", libraries)))
        assert len(top_names) == len(set(top_names)), path.name

        inner_names = list_variables(body + "\n".join(source for source, _ in functions))
        inner_names.update(re.findall(r"local function (\w+)", body))
        for label in "KEYS", "OPTIONAL", "ARGV":
            inner_names.update(word.removesuffix(":int") for word in read_contract(path).get(label, []))
        called_globals = re.findall(r"\b(type|next|error|assert|pcall)\(", libraries)
        assert not inner_names & {*top_names, *GLOBALS, *called_globals}, path.name


def test_each_function_is_defined_before_each_of_its_uses() -> None:
    """Lua's compiler is the referee: it stores the name of a global variable as a constant of the bytecode."""
    lua = lua51.LuaRuntime(encoding=None)
    for path in list_script_files():
        names = [name for library in list_libraries(path) for _, name in FUNCTION.findall(library.read_text())]
        for source in script(path.stem, path.parent).source, joined_script(path.stem, path.parent).source:
            bytecode = lua.eval("string.dump")(lua.compile(source))
            constants = re.findall(rb"(?s)\x04.\0{7}(\w+)\0", bytecode)  # the type, the length and the text
            assert b"KEYS" in constants
            global_names = {name.decode() for name in constants if b"'%b'" % name not in source}
            assert not global_names.intersection(names), path.name
