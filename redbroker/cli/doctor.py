"""`redbroker doctor`: checks whether this storage can lose records, and what needs a person now."""

import enum
import sys
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.admin.reports.problem_rows import select_pressing
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.units import format_count
from redbroker.cli.output import make_console, print_json
from redbroker.cli.problems_view import INDENT, build_attention_rows, print_problems
from redbroker.cli.running import load_redis_settings, run
from redbroker.cli.shared import Format, FormatOption, StorageOption, run_over_redis

if TYPE_CHECKING:
    from rich.console import Console

    from redbroker.admin.doctor.findings import StorageFacts
    from redbroker.admin.over_redis import OverRedis
    from redbroker.admin.reports.problem_rows import Problem
    from redbroker.engine.health.findings import Finding
    from redbroker.settings.config import Settings


class RedisUser(enum.StrEnum):
    """The Redis user whose permissions `--redis-acl` prints."""

    WORKER = "worker"
    APP = "app"
    VOTER = "voter"


def command(
    strict: Annotated[bool, typer.Option("--strict", help="Exit with code 3 for notes, too.")] = False,
    redis_acl: Annotated[
        RedisUser | None,
        typer.Option(help="Print the Redis command that sets the permissions of workers, apps or voters."),
    ] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    forget_worker: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="First forget a missing worker that will not return.")
    ] = None,
    forget_losses: Annotated[
        bool, typer.Option("--forget-losses", help="First end the report of the records that were lost so far.")
    ] = False,
    fail_on_losses: Annotated[
        bool, typer.Option("--fail-on-losses", help="Exit with code 3 while lost records are reported, too.")
    ] = False,
    dismiss: Annotated[
        list[str] | None, typer.Option(metavar="ID", help="First accept a problem, until more of the same happens.")
    ] = None,
    always: Annotated[bool, typer.Option("--always", help="With --dismiss: accept it also if it recurs.")] = False,
    restore: Annotated[
        list[str] | None, typer.Option(metavar="ID", help="First show a dismissed problem again.")
    ] = None,
) -> None:
    """List what needs a person now, and what can lose records, each with its fix.

    It checks services, groups, queues, outboxes and Redis. Only the risks of the storage change the exit code.

    Exit code 0: no risk found, except a shared database, a past loss or a large partition. 3: records can be lost, or
    writes have stopped. 1: the check failed.
    """
    if always and not dismiss:
        raise UsageError("--always needs a problem; fix: add --dismiss ID")
    settings = load_redis_settings(storage)
    if redis_acl is not None:
        _print_acl(settings, redis_acl)
        return
    from redbroker.admin.doctor.exposure import check_settings
    from redbroker.admin.doctor.interpreter import describe_interpreter

    settings_findings = check_settings(settings)  # first, so that a wrong listener is reported even without Redis
    if forget_worker is not None:
        _forget_worker(settings, forget_worker)
    if forget_losses:
        run_over_redis(settings, _forget_losses)
    if dismiss or restore:
        _change_dismissals(settings, dismiss or [], restore or [], always=always)
    facts, storage_findings = run(_examine(settings, output))
    problems = facts.pop("problems", [])
    facts["python"] = describe_interpreter()
    findings = [*storage_findings, *settings_findings]
    if fail_on_losses:
        findings = [_reject_loss(finding) for finding in findings]
    findings.sort(key=lambda finding: finding.level != "risk")  # risks first
    risks = [finding for finding in findings if finding.level == "risk" and not finding.is_tolerated]
    if output is Format.JSON:
        rows = [_build_json_row(finding) for finding in findings]
        advice = [row for row in rows if row["level"] == "advice"]
        risks_and_notes = [row for row in rows if row["level"] != "advice"]
        attention = build_attention_rows(problems)
        print_json(
            {**facts, "findings": risks_and_notes, "advice": advice, "attention": attention, "problems": problems}
        )
    else:
        _print_report(facts, findings, problems, strict=strict)
    if risks or (strict and any(finding.level == "note" for finding in findings)):
        raise typer.Exit(EXIT_AT_RISK)


async def _examine(settings: Settings, output: Format) -> tuple[StorageFacts, list[Finding]]:
    """Check the storage. If it is unreachable, the text has that problem before the error is raised."""
    from redbroker.admin.doctor.failed_start import find_connection_problems
    from redbroker.admin.doctor.findings import examine
    from redbroker.app.wiring.engine import EXTENSIONS

    try:
        return await examine(settings, EXTENSIONS, ADMIN_EXTENSIONS, finds_problems=True)
    except KafkaError as failure:
        if output is not Format.JSON:  # to a script, any JSON means that the check has run
            print_problems(make_console(), find_connection_problems(settings, failure))
        raise


def _reject_loss(finding: Finding) -> Finding:
    """Return the finding about lost records as one that changes the exit code, and any other finding as it is."""
    if finding.problem_kind == "records_lost":
        return replace(finding, is_tolerated=False)
    return finding


def _build_json_row(finding: Finding) -> dict[str, object]:
    """Return a finding as a JSON object."""
    return {key: getattr(finding, key) for key in JSON_KEYS}


def _forget_worker(settings: Settings, address: str) -> None:
    """Remove a worker from the list of missing ones. Raises `UsageError` if it is not in that list."""

    async def forget(cluster: OverRedis) -> None:
        if not await cluster.forget_worker(address):
            missing = ", ".join(await cluster.engine.workers.find_missing())
            fix = f"; fix: use one of {missing}" if missing else ", and neither is any other"
            raise UsageError(f"the worker {address} is not missing{fix}")

    run_over_redis(settings, forget)


def _change_dismissals(settings: Settings, dismissed_ids: list[str], restored_ids: list[str], *, always: bool) -> None:
    """Dismiss and restore the problems with these ids. Raises `UsageError` at the first one that is wrong."""
    from redbroker.admin.problems import dismiss_problem, restore_problem

    async def change(cluster: OverRedis) -> None:
        for problem_id in dismissed_ids:
            await dismiss_problem(cluster, problem_id, always=always)
        for problem_id in restored_ids:
            await restore_problem(cluster, problem_id)

    run_over_redis(settings, change)


async def _forget_losses(cluster: OverRedis) -> None:
    """End the report of all losses, also of those that only the commits of groups show so far."""
    from redbroker.admin.doctor.lost_records import find_losses

    await find_losses(cluster.engine)
    await cluster.forget_losses()


def _print_acl(settings: Settings, user: RedisUser) -> None:
    """Print the ACL SETUSER command that gives a Redis user the permissions of a worker, an app or a voter."""
    from redbroker.engine.redis.permissions import format_acl_rules
    from redbroker.features.quorum.redis.permissions import format_voter_rules

    is_worker = user is RedisUser.WORKER
    name = settings.storage_username or (WORKERS_USER if is_worker else f"redbroker-{user}")
    rules = format_voter_rules() if user is RedisUser.VOTER else format_acl_rules(settings.key_prefix, worker=is_worker)
    consequence = f"gets the permissions of {user}s only, so workers cannot use it"
    if name == WORKERS_USER and user is RedisUser.VOTER:  # each of the two may do what the other must not
        name = f"redbroker-{user}"
        consequence = f"is the usual user of workers, so these rules are for {name}"
    elif name == WORKERS_USER and not is_worker:  # a new user gets the same from these rules, and workers lose nothing
        rules = " ".join(rule for rule in rules.split() if rule not in REVOKING_RULES)
        consequence = "is the usual user of workers, so it keeps the permissions that it has"
    print(f"ACL SETUSER {name} {rules}")
    if settings.storage_username and not is_worker:
        print(
            f"note: {settings.storage_username} (storage_username) {consequence};"
            " fix: for another user, set REDBROKER_STORAGE_USERNAME",
            file=sys.stderr,
        )


EXIT_AT_RISK = 3
WORKERS_USER = "redbroker"
REVOKING_RULES = ("resetkeys", "resetchannels", "-@all")
JSON_KEYS = ("level", "server", "sentence", "loses", "fix")


def _print_report(facts: StorageFacts, findings: list[Finding], problems: list[Problem], *, strict: bool) -> None:
    """Print the facts, the findings, the problems, and a verdict. With `strict`, notes count as failures."""
    from rich.text import Text

    from redbroker.admin.doctor.findings import drop_listed_findings, group_alike_findings

    screen = make_console()
    for line in _format_facts(facts):
        screen.print(line)
    screen.print()
    grouped_findings = group_alike_findings(drop_listed_findings(findings, problems))
    for finding, servers in grouped_findings:
        mark = ("✗ risk", "red") if finding.level == "risk" else (f"· {finding.level}", "yellow")
        screen.print(Text.assemble(mark, f"  {', '.join(servers)}: {finding.sentence}"))
        consequence = finding.loses
        screen.print(f"        {consequence}")
        _print_fix(screen, finding.fix)
        if finding.is_tolerated:
            screen.print("        This risk does not change the exit code.")
    if any(finding.fix.startswith("CONFIG SET") for finding, _ in grouped_findings):
        screen.print("CONFIG SET lasts until the server restarts; CONFIG REWRITE keeps it.")
    if problems:  # last, where a terminal shows them
        screen.print()
        screen.print("Problems, the worst first", style="bold")
        for problem in problems:
            _print_problem(screen, problem, findings)
        screen.print()
    risk_count = sum(finding.level == "risk" for finding, _ in grouped_findings)
    note_count = sum(finding.level == "note" for finding, _ in group_alike_findings(findings))
    verdict, style = _choose_verdict(risk_count, note_count, select_pressing(problems), strict=strict)
    screen.print(verdict, style=style)


def _print_problem(screen: Console, problem: Problem, findings: list[Finding]) -> None:
    """Print a problem, and the details that only the findings about it have."""
    from redbroker.admin.doctor.findings import is_about

    own_findings = [finding for finding in findings if select_pressing([problem]) and is_about(finding, problem)]
    kind = problem["kind"]
    if kind == "open_slot" and own_findings:
        [finding, *_] = own_findings
        effect = f"{finding.sentence}, so {finding.loses}."
        print_problems(screen, [{**problem, "effect": effect, "remedy": "", "fix": ""}])
        _print_fix(screen, finding.fix)
        return
    print_problems(screen, [problem])
    for finding in own_findings:
        if kind == "records_lost":
            screen.print(INDENT + finding.loses)
        elif kind == "replica_missing":  # what to do if they were removed
            screen.print(INDENT + finding.fix.partition("; ")[2], soft_wrap=True)
        elif kind == "voters":
            screen.print(f"{INDENT}{finding.server}: {finding.sentence}; fix: {finding.fix}", soft_wrap=True)
        elif kind == "redis_rejects_writes" and finding.sentence.lower() not in problem["effect"].lower():
            screen.print(INDENT + finding.sentence)


def _print_fix(screen: Console, fix: str) -> None:
    from rich.text import Text

    if fix:
        label = f"{INDENT}fix: "
        lines = fix.replace("\n", "\n" + " " * len(label))
        screen.print(Text.assemble(label, (lines, "bold")), soft_wrap=True)  # a wrapped command cannot be pasted


def _choose_verdict(risk_count: int, note_count: int, pressing: list[Problem], *, strict: bool) -> tuple[str, str]:
    """Return the last line of the report, and its colour."""
    problem_count = len(pressing)
    problems = f"{format_count(problem_count, 'problem')} that {'needs' if problem_count == 1 else 'need'} a person"
    ending = f", and {problems}" if problem_count else ""
    is_storage_well = all(problem["subject"] not in ("cluster", "redis", "worker") for problem in pressing)
    if risk_count:
        return format_count(risk_count, "risk") + ending, "red"
    if strict and note_count:
        notes = f"{format_count(note_count, 'note')}, which --strict does not accept{ending}"
        return f"no risk found, but {notes}" if is_storage_well else notes, "red"
    if problem_count:
        verdict = f"{problems}; the storage has no risk" if is_storage_well else problems
        return verdict, "red" if pressing[0]["severity"] == "critical" else "yellow"
    if note_count:
        return "✓ no risk found, apart from the notes above", "yellow"
    return "✓ no risk found", "green"


def _format_facts(facts: StorageFacts) -> list[str]:
    """Return a line for each fact about the storage, with its name and its value."""
    from redbroker.engine.metadata.durability import KNOWN_FROM

    values = dict(facts)
    values.pop("losses", None)  # a finding shows them
    if source := facts.get("replicas_known_from"):  # this fact is shown in the line of the replicas
        values["replicas"] = f"{facts['replicas']} ({KNOWN_FROM[source]})"
        del values["replicas_known_from"]
    lines = []
    for name, value in values.items():
        if isinstance(value, dict):
            value = [f"{key} {count}" for key, count in value.items()]
        if isinstance(value, list):
            value = ", ".join(value) or "none"
        lines.append(f"{name.replace('_', ' '):<20} {value}")
    return lines
