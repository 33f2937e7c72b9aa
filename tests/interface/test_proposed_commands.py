"""Each command that a message or a page proposes can be pasted into a shell as it stands."""

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from redbroker.base.command_lines import continue_message, format_command
from redbroker.cli.application import COMMANDS, load_command
from tests.support.proposed_commands import PLACEHOLDER, Proposal, find_in_module, find_in_template

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]
PLAIN_EXPRESSION = re.compile(
    r"topic|queue|application|dlq|partition|offset|position|index|limit|declared|copy|voter|address|successor|^[A-Z_]+$"
)
"""Expressions that a shell leaves alone: numbers, addresses, constants, and names with the characters of a topic."""
PLAIN_BY_FILE = {
    "admin/effects.py": "owner",
    "app/commands/outbox/discard.py": "target",
    "app/commands/outbox/retry.py": "target",
    "features/jobs/app/queue.py": "name",
    "features/streams/app/leftovers.py": "name",
    "app/topics/differences.py": "options",
    "cli/adopt.py": "next",
    "cli/dlq.py": "name",
    "cli/queue.py": "name escape_controls(name)",
    "broker/quotas.py": "ip",
    "client/producer/topic_queues.py": "name",
    "engine/metadata/topic.py": "servers self.name",
    "features/quorum/copy_changes.py": "other",
    "features/tier/admin/findings.py": "names[0]",
}
"""More such expressions, whose names do not show it. All others must go through `format_command`."""
SAMPLES = {
    "SHARD": "0",
    "job_state": "waiting",
    "options": "",
    "value_option": "--value -",
    "*resource_option": "--cluster",
}
"""For placeholders that the parser would reject as `1`."""
USAGE_LINES = {"app/commands/__init__.py"}
"""These have the name of the program for its help."""

load_cached_command = cache(load_command)


def list_proposals() -> Iterator[tuple[str, Proposal]]:
    paths = [*ROOT.glob("redbroker/**/*.py"), *ROOT.glob("workers/**/*.py"), *ROOT.glob("redbroker/**/*.html")]
    for path in sorted(paths):
        name = path.relative_to(ROOT).as_posix().removeprefix("redbroker/")
        source = path.read_text()
        if name not in USAGE_LINES and re.search(r"redbroker (?!import)|format_command", source):
            find = find_in_module if path.suffix == ".py" else find_in_template
            yield from ((name, proposal) for proposal in find(source))


def find_command(words: list[str]) -> tuple[Any, list[str]]:
    """Return the command that the words begin with, and the other words."""
    name, *rest = words
    if name not in COMMANDS:
        raise LookupError(f"no command {name}")
    command = load_cached_command(name)
    if hasattr(command, "commands") and rest:
        name, *rest = rest
        if name not in command.commands:
            raise LookupError(f"no subcommand {name}")
        command = command.commands[name]
    return command, rest


def parse(proposal: Proposal) -> None:
    """Raise unless the parser accepts a command. In backticks, a sentence may also only name it, or its options."""
    line = PLACEHOLDER.sub(lambda match: SAMPLES.get(match[1], "1"), proposal.command)
    command, words = find_command([SAMPLES.get(word, word) for word in shlex.split(line)])
    known_options = {"--help", *(option for parameter in command.params for option in parameter.opts)}
    if proposal.is_code and known_options.issuperset(words):
        return
    command.make_context(command.name, words)


def find_unquoted(file: str, proposal: Proposal) -> list[str]:
    """Return the expressions in a command that can have spaces, quotes or `$`, and are not quoted."""
    if proposal.is_quoted:
        return []
    plain = PLAIN_BY_FILE.get(file, "").split()
    return [
        expression
        for expression in PLACEHOLDER.findall(proposal.command)
        if "group" in expression or not (expression in plain or PLAIN_EXPRESSION.search(expression))
    ]


def list_faults(file: str, proposal: Proposal) -> list[str]:
    faults = [f"use format_command for {expression}" for expression in find_unquoted(file, proposal)]
    if proposal.following in set(".,;:)") and not proposal.is_code:
        faults.append(f"{proposal.following!r} would be pasted with it: use backticks, or end the message with it")
    try:
        parse(proposal)
    except Exception as error:
        faults.append(f"{type(error).__name__}: {error}")
    return faults


def test_each_proposed_command_is_parsed_and_quotes_its_names() -> None:
    proposals = list(list_proposals())
    assert len(proposals) > 200
    faults = [
        f"{file}:{proposal.line_number}: {PLACEHOLDER.sub('…', proposal.command)}: {fault}"
        for file, proposal in proposals
        for fault in list_faults(file, proposal)
    ]
    assert not faults, "\n" + "\n".join(faults)


@pytest.mark.parametrize(
    "source",
    [
        'print("fix: redbroker topics list")',
        'print("see `redbroker topic remove`")',
        'print("see `redbroker topic list --every`")',
        'print("fix: redbroker topic delete")',
        'print(f"fix: redbroker topic delete {topic}.")',
        'log.error("Fix: %s, and try again", format_command("group delete", old))',
        'print(f"fix: redbroker group delete {group}")',
        'log.error("Fix: `redbroker group delete %s`.", name)',
        'format_command("group rename", old)',
        'format_command("group delete", old, options=["--retries"])',
    ],
)
def test_the_rule_finds_each_kind_of_fault(source: str) -> None:
    [proposal] = find_in_module(source)
    assert list_faults("example.py", proposal)


def test_nothing_is_appended_to_a_command_that_ends_a_message() -> None:
    refusal = "An administrator can add it: redbroker acl add ann -o write --topic orders"
    assert continue_message(refusal, ".") == refusal
    assert continue_message(refusal, ". Try again.") == f"{refusal}\nTry again."
    assert continue_message("See `redbroker lag`", ". Try again.") == "See `redbroker lag`. Try again."


def test_the_rule_reads_templates() -> None:
    [proposal] = find_in_template("<p>Run <code>redbroker group delete {{ name }}</code>.</p>")
    assert list_faults("example.html", proposal) == ["use format_command for name"]


@pytest.mark.parametrize("group", ["billing", "my group", "it's", '"$HOME"', "-billing", "--yes", "a;b *"])
def test_a_name_arrives_unchanged_through_a_shell_and_the_parser(group: str) -> None:
    line = format_command("group delete", group, options=["--retry-topics"])
    print_words = shlex.join([sys.executable, "-Sc", "import json, sys; print(json.dumps(sys.argv[1:]))"])
    shell = subprocess.run(["sh", "-c", f"{print_words} {line}"], capture_output=True, check=True)
    command, words = find_command(json.loads(shell.stdout)[1:])
    values = command.make_context(command.name, words).params
    assert values["groups"] == [group]
    assert values["retry_topics"]
