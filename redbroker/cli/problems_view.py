"""The list of problems as `redbroker doctor` and `redbroker services` print it."""

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.admin.reports.problem_rows import Kind, Problem, Severity, select_pressing
from redbroker.admin.wording import format_duration
from redbroker.base.command_lines import format_command
from redbroker.base.logs import escape_controls

if TYPE_CHECKING:
    from rich.console import Console

STYLES: dict[Severity | None, str] = {"critical": "red", "warning": "yellow"}
INDENT = " " * 8
ATTENTION_KINDS: dict[Kind, str] = {
    "outage": "outage",
    "crash_loop": "stopped",
    "crashed": "stopped",
    "stopped": "stopped",
    "stuck": "stuck",
    "waiting_keys": "stuck",
    "outbox": "outbox",
    "behind": "behind",
    "dead_letters": "dead_letters",
    "unknown": "unknown",
}
"""The problems that the JSON key `attention` has, and their kinds there. Scripts rely on it, so it gets no new ones."""


def print_problems(screen: Console, problems: Sequence[Problem]) -> None:
    """Print each problem with its effect and remedy. A dismissed one has only the command that restores it."""
    from rich.text import Text

    def print_command(label: str, command: str) -> None:
        # A wrapped command cannot be pasted.
        screen.print(Text.assemble(f"{INDENT}{label}: ", (escape_controls(command), "bold")), soft_wrap=True)

    for problem in problems:
        severity = problem["severity"]
        sign = "!" if select_pressing([problem]) else "·"
        heading = (f"{sign} {severity}", STYLES.get(severity, ""))
        screen.print(Text.assemble(heading, f"  {escape_controls(problem['sentence'])}"))
        if severity == "dismissed":
            print_command("to undo", format_command("doctor", options=["--restore", problem["id"]]))
            continue
        screen.print(Text(INDENT + escape_controls(_explain(problem))), soft_wrap=True)
        if problem["since_ms"] is not None:
            screen.print(f"{INDENT}began: {format_duration(max(0.0, time.time() - problem['since_ms'] / 1000))} ago")
        if problem["fix"]:
            print_command("command", problem["fix"])
        if problem["mark"] is not None:
            print_command("to accept it", format_command("doctor", options=["--dismiss", problem["id"]]))


def build_attention_rows(problems: Sequence[Problem]) -> list[dict[str, str]]:
    """Return the JSON key `attention` of `redbroker doctor`: the work that waits or has failed."""
    if any(problem["kind"] == "redis_rejects_writes" for problem in problems):  # `findings` has that
        problems = [problem for problem in problems if problem["kind"] != "unknown"]
    return [
        {
            "kind": ATTENTION_KINDS[problem["kind"]],
            "subject": problem["subject"],
            "name": problem["name"],
            "sentence": problem["sentence"],
            "effect": _explain(problem),
            "fix": problem["fix"],
        }
        for problem in select_pressing(problems)
        if problem["kind"] in ATTENTION_KINDS
    ]


def _explain(problem: Problem) -> str:
    return f"{problem['effect']} {problem['remedy']}".strip()
