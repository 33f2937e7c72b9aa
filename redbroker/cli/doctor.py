"""`redbroker doctor`: checks whether this storage can lose records, and shows the command that fixes each risk."""

from __future__ import annotations

import enum
import sys
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.base import earlier_names
from redbroker.base.errors import UsageError
from redbroker.cli.output import console, print_json
from redbroker.cli.running import run, settings_for
from redbroker.cli.shared import Format, FormatOption, StorageOption, over_redis
from redbroker.operations.wording import counted

if TYPE_CHECKING:
    from redbroker.admin.over_redis import OverRedis
    from redbroker.engine.redis.checks import Finding
    from redbroker.operations.doctor.findings import StorageFacts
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
) -> None:
    """Check the storage's settings: show what can be lost, and the command that fixes it.

    Exit code 0: no risk found. 3: records can be lost. 1: the check failed.
    """
    settings = settings_for(storage)
    if redis_acl is not None:
        _print_acl(settings, redis_acl)
        return
    from redbroker.operations.doctor.exposure import check_settings
    from redbroker.operations.doctor.findings import examine
    from redbroker.operations.doctor.interpreter import describe_interpreter

    own = check_settings(settings)  # before Redis is asked: a wrong listener is an error
    if forget_worker is not None:
        _forget(settings, forget_worker)
    facts, found = run(examine(settings))
    facts["python"] = describe_interpreter()
    findings = sorted([*found, *own], key=lambda finding: finding.level != "risk")
    risks = [finding for finding in findings if finding.level == "risk"]
    if output is Format.JSON:
        shown = [{name: getattr(finding, field) for name, field in FIELDS.items()} for finding in findings]
        advice = [each for each in shown if each["level"] == "advice"]
        print_json({**facts, "findings": [each for each in shown if each not in advice], "advice": advice})
    else:
        _print(facts, findings, strict=strict)
    if risks or (strict and any(finding.level == "note" for finding in findings)):
        raise typer.Exit(AT_RISK)


def _forget(settings: Settings, address: str) -> None:
    async def work(cluster: OverRedis) -> None:
        if not await cluster.forget_worker(address):
            missing = ", ".join(await cluster.engine.workers.missing())
            fix = f"; fix: use one of {missing}" if missing else ", and neither is any other"
            raise UsageError(f"the worker {address} is not missing{fix}")

    over_redis(settings, work)


def _print_acl(settings: Settings, user: RedisUser) -> None:
    from redbroker.engine.redis.permissions import acl_rules, voter_rules

    worker = user is RedisUser.WORKER
    name = settings.storage_username or ("redbroker" if worker else f"redbroker-{user}")
    rules = voter_rules() if user is RedisUser.VOTER else acl_rules(settings.key_prefix, worker=worker)
    print(f"ACL SETUSER {name} {rules}")
    if settings.storage_username and not worker:
        print(
            f"note: {name} (storage_username) gets the permissions of {user}s only, so workers cannot use it;"
            " fix: for another user, set REDBROKER_STORAGE_USERNAME",
            file=sys.stderr,
        )


AT_RISK = 3
FIELDS = {**{name: name for name in ("level", "server", "sentence", "loses", "fix")}, **earlier_names.FINDINGS}


def _print(facts: StorageFacts, findings: list[Finding], *, strict: bool) -> None:
    from rich.text import Text

    from redbroker.engine.metadata.durability import KNOWN_FROM
    from redbroker.operations.doctor.findings import group_alike_findings

    screen = console()
    lines = dict(facts)
    if source := facts.get("replicas_known_from"):
        lines["replicas"] = f"{facts['replicas']} ({KNOWN_FROM[source]})"
        del lines["replicas_known_from"]
    for name, value in lines.items():
        if isinstance(value, dict):
            value = [f"{each} {number}" for each, number in value.items()]
        shown = ", ".join(value) or "none" if isinstance(value, list) else str(value)
        screen.print(f"{name.replace('_', ' '):<20} {shown}")
    screen.print()
    distinct = group_alike_findings(findings)
    for each, servers in distinct:
        mark = ("✗ risk", "red") if each.level == "risk" else (f"· {each.level}", "yellow")
        screen.print(Text.assemble(mark, f"  {', '.join(servers)}: {each.sentence}"))
        screen.print(f"        {each.loses}")
        if each.fix:
            screen.print(Text.assemble("        fix: ", (each.fix, "bold")))
    if any(each.fix.startswith("CONFIG SET") for each, _ in distinct):
        screen.print("CONFIG SET lasts until the server restarts; CONFIG REWRITE keeps it.")
    risks = sum(each.level == "risk" for each, _ in distinct)
    notes = sum(each.level == "note" for each, _ in distinct)
    if risks:
        screen.print(counted(risks, "risk"), style="red")
    elif strict and notes:
        screen.print(f"no risk found, but {counted(notes, 'note')}, which --strict does not accept", style="red")
    else:
        screen.print("✓ no risk found", style="green")
