"""`python -m tests.system.faults run --minutes 30 --seed 7` causes random faults; exit code 1: records were lost.

`… windows` measures what can be lost with each level of acks and each Redis setting, and prints a Markdown table.
"""

import asyncio
import logging
import os
import random
import sys
import tempfile
import time
from dataclasses import replace
from enum import Enum
from pathlib import Path
from typing import Annotated

import typer

from tests.runs.overload import explain_timeout, is_timeout, measure_load, take_reading
from tests.support.servers import redis_binary
from tests.system.faults import services
from tests.system.faults.apart import NotPermitted, a_network
from tests.system.faults.checker import Policy
from tests.system.faults.disk import a_disk
from tests.system.faults.elected.run import describe_result, run_elected
from tests.system.faults.lossy import LOSSY_SETUPS
from tests.system.faults.mishaps.checker import check
from tests.system.faults.mishaps.drawn import MISHAPS
from tests.system.faults.mishaps.run import describe_ending, draw_names, run_mishaps
from tests.system.faults.report import conclusion, page
from tests.system.faults.restores import checker as restore_checker
from tests.system.faults.restores.drawn import RESTORES
from tests.system.faults.restores.run import describe_verdict, draw_setup, run_restores
from tests.system.faults.rolling import clients_of, roll
from tests.system.faults.run import LOADS, SHARDS, Plan, rounds, run
from tests.system.faults.versions import TODAY, Version, released
from tests.system.faults.windows import table

Load = Enum("Load", {name: name for name in LOADS})  # type: ignore[misc]
Lossy = Enum("Lossy", {name: name for name in LOSSY_SETUPS})  # type: ignore[misc]
ONLY_HELP = f"With --mishaps: some of {', '.join(MISHAPS)}. With --restores: some of {', '.join(RESTORES)}."

app = typer.Typer(help=__doc__, add_completion=False, pretty_exceptions_enable=False)


@app.command("run")
def long_run(
    minutes: Annotated[float, typer.Option(help="How long faults are made.")] = 30.0,
    seed: Annotated[int | None, typer.Option(help="Chooses the faults; unset: a new one.")] = None,
    single: Annotated[bool, typer.Option("--single", help="A master and its replica instead of a cluster.")] = False,
    voters: Annotated[bool, typer.Option("--voters", help="Voters select the masters.")] = False,
    shards: Annotated[int, typer.Option(help="With --voters: the number of masters.")] = SHARDS,
    spare: Annotated[bool, typer.Option("--spare", help="Three copies with min.insync.replicas=2.")] = False,
    sentinel: Annotated[bool, typer.Option("--sentinel", help="As --spare, with Sentinel.")] = False,
    redis: Annotated[bool, typer.Option("--redis", help="The system's redis-server instead of Valkey.")] = False,
    service: Annotated[bool, typer.Option("--service", help="Behind a model of Redis Cloud.")] = False,
    tier: Annotated[bool, typer.Option("--tier", help="Tiered topics, and a bucket that fails.")] = False,
    cache: Annotated[bool, typer.Option("--cache", help="A neighbour keeps Redis full (volatile-lru).")] = False,
    lossy: Annotated[Lossy | None, typer.Option(help="Services on a storage that loses records.")] = None,
    mishaps: Annotated[bool, typer.Option("--mishaps", help="Four services with PostgreSQL, and mishaps.")] = False,
    restores: Annotated[bool, typer.Option("--restores", help="PostgreSQL or Redis goes back in time.")] = False,
    only: Annotated[str, typer.Option(help=ONLY_HELP)] = "",
    elected: Annotated[bool, typer.Option("--elected", help="No workers; the elected process fails.")] = False,
    moves: Annotated[bool, typer.Option("--moves", help="Only moves of slots, also with --voters.")] = False,
    alone: Annotated[bool, typer.Option("--alone", help="One fault at a time, to measure its pause.")] = False,
    watermark: Annotated[bool, typer.Option(help="Forbid reads of what a failover takes back.")] = True,
    load: Annotated[Load, typer.Option(help="Which clients work.")] = Load("all"),  # noqa: B008
    draws: Annotated[
        int, typer.Option(min=1, max=services.SERVICES_MAX, help="With --lossy or --load services: how many services.")
    ] = Plan.draws,
    rate: Annotated[float | None, typer.Option(help="Records per second of each writer; unset: 60, or 10.")] = None,
    release: Annotated[str, typer.Option(help="With --lossy, --mishaps or --restores: test this commit.")] = "",
    old: Annotated[str, typer.Option("--from", help="Instead of faults: update from this commit, and go back.")] = "",
    out: Annotated[Path, typer.Option(help="Where history and report go.")] = Path("build/faults"),
) -> None:
    """Cause faults, or a rolling update; check the history, write the report."""
    if cache and voters:
        sys.exit("the servers of --voters evict nothing; fix: leave out --cache or --voters")
    if moves and (single or sentinel or service):
        sys.exit("--moves needs a Redis Cluster; fix: leave out --single, --sentinel and --service")
    setups = (single, voters, spare, sentinel, service, tier, cache, moves)
    chooses_servers = any((*setups, alone, old, load.value != "all"))
    if lossy and chooses_servers:
        sys.exit("--lossy has its own servers, clients and faults; fix: leave out the options that choose others")
    if mishaps and (lossy or chooses_servers):
        sys.exit("--mishaps has its own servers, clients and faults; fix: leave out the options that choose others")
    if elected and (mishaps or lossy or chooses_servers or redis):
        sys.exit("--elected has its own servers, clients and faults; fix: leave out the options that choose others")
    if restores and (elected or mishaps or lossy or chooses_servers or redis):
        sys.exit("--restores has its own servers, clients and faults; fix: leave out the options that choose others")
    known_names = list(RESTORES if restores else MISHAPS)
    names = only.split(",") if only else known_names
    if only and not ((mishaps or restores) and set(names) <= set(known_names)):
        sys.exit("--only needs --mishaps or --restores, and their names; fix: write it as in --restores --only trim")
    if release and not (lossy or mishaps or restores):
        sys.exit("--release needs --lossy, --mishaps or --restores; fix: add one, or use --from for a rolling update")
    if os.environ.get("REQUIRE_TOOLS") == "1" and not (old or lossy or mishaps or restores or elected):
        require_all_faults()
    logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%H:%M:%S")
    logging.getLogger("tests.system.faults").setLevel(logging.INFO)
    number = random.randrange(1_000_000) if seed is None else seed
    out.mkdir(parents=True, exist_ok=True)
    if mishaps or restores:
        version = released(release) if release else TODAY
        run_and_report = report_mishaps if mishaps else report_restores
        sys.exit(run_and_report(number, 60 * minutes, out / str(number), version, names))
    history = out / f"{number}.jsonl"
    report = out / f"{number}.html"
    history.unlink(missing_ok=True)
    if elected:
        sys.exit(report_elected(number, 60 * minutes, history))
    plan = Plan(
        seed=number,
        seconds=60 * minutes,
        cluster=not single,
        shards=shards if voters else 0,
        spare=spare or sentinel,
        sentinel=sentinel,
        alone=alone,
        moves=moves,
        tier=tier,
        cache=cache,
        service=service,
        binary=redis_binary() if redis else None,
        policy=Policy(high_watermark=watermark),
        clients=LOADS[load.value],
        lossy=lossy.value if lossy else None,
        draws=draws,
        released=released(release) if release else None,
    )
    if lossy or plan.clients == services.SERVICES:
        plan = replace(plan, clients=services.SERVICES, rate=services.RATE, quiet_s=services.QUIET_S)
    if rate is not None:
        plan = replace(plan, rate=rate)
    if old:
        policy = replace(plan.policy, faultless=True)
        plan = replace(plan, workers=3, clients=clients_of(load.value), released=released(old), policy=policy)
    start = take_reading()
    try:
        outcome = run(plan, history, roll if old else rounds)
    except Exception as error:
        if is_timeout(error):
            error.add_note(explain_timeout(measure_load(since=start)))
        raise
    text, late = page(outcome)
    report.write_text(text)
    print(f"seed {number}, {outcome.server}: {conclusion(outcome)} ({report})")
    for line in (*late, *outcome.verdict.notes):
        print(line)
    if outcome.has_timed_out:
        print(explain_timeout(measure_load(since=start)))
    sys.exit(not outcome.valid)


def report_mishaps(seed: int, seconds: float, folder: Path, version: Version, names: list[str]) -> int:
    """Run the shop with its mishaps, print the report, and return the exit code."""
    ending = run_mishaps(seed, seconds, folder, version, names)
    print(f"seed {seed}:", "\n".join(describe_ending(ending, folder)))
    return 1 if check(ending) else 0


def report_restores(seed: int, seconds: float, folder: Path, version: Version, names: list[str]) -> int:
    """Let the stores of three services go back in time, print the report, and return the exit code."""
    drawn_names = draw_names(random.Random(seed), names, deadline_s=time.monotonic() + seconds)
    verdict = restore_checker.check(run_restores(seed, drawn_names, folder, draw_setup(seed, version)))
    print(f"seed {seed} ({folder}):", "\n".join(describe_verdict(verdict)))
    return 0 if verdict.valid else 1


def report_elected(seed: int, seconds: float, history: Path) -> int:
    """Kill and freeze the elected process, print the report, and return the exit code."""
    checker = run_elected(seed, seconds, history)
    print(f"seed {seed} ({history}):", "\n".join(describe_result(checker)))
    return 0 if checker.verdict.valid else 1


def require_all_faults() -> None:
    """End the program if the run would have no disconnected networks or no full disks."""
    try:
        with tempfile.TemporaryDirectory() as folder, a_network(), a_disk(Path(folder)):
            pass
    except NotPermitted as why:
        sys.exit(f"some faults are impossible here: {why}; fix: run as root on Linux, with nftables and e2fsprogs")


@app.command("windows")
def windows() -> None:
    """Measure the loss windows."""
    print(asyncio.run(table()))


if __name__ == "__main__":
    app()
