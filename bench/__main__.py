"""`python -m bench`: runs the benchmarks, and prints and stores the results.

A full run writes bench/results/<date>-<machine>.json and the table in docs/internals/benchmarks.md. With `--quick` or
`--only`, results are only printed, unless `--output` is set. `--docs` then adds them to the documentation, if the file
is in bench/results. The exit code is 1 if a row of growth is over its limit, if a row is clearly slower than with
`--earlier`, or if a measurement failed.
"""

import argparse
import signal
import sys
import time
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, cast

from rich.console import Console

from bench import harness, machine, page, report
from bench.contenders import BASELINE, Contender, Copies, Dev, Earlier, EarlierWorker, Tansu, Voters, Worker
from bench.distance import FarCelery, FarKafka, FarRedis, FarWorker
from bench.kafka import KAFKA, Kafka
from bench.libraries import FASTSTREAM, NATS, QUEUES, Celery, Quix
from bench.runs import FULL, QUICK, Workload
from bench.workloads import WORKLOADS


def parse(arguments: list[str]) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(prog="python -m bench", description="Compares RedBroker with Apache Kafka.")
    parser.add_argument("--quick", action="store_true", help="one round, small sizes, fewer rows and contenders")
    parser.add_argument("--only", action="append", default=[], metavar="NAME", help="only these workloads or measures")
    parser.add_argument("--contender", action="append", default=[], metavar="NAME", help="only these")
    parser.add_argument("--earlier", metavar="COMMIT", help="also run this commit, beside dev and valkey")
    parser.add_argument("--compared", action="store_true", help="only workloads that compare speed with --earlier")
    parser.add_argument("--rounds", type=int, metavar="N", help="rounds of each workload (3; quick: 1)")
    parser.add_argument("--output", type=Path, metavar="FILE", help="write the results to this file")
    parser.add_argument("--note", default="", help="a note to store with the results")
    parser.add_argument(
        "--docs", action="store_true", help="only write the newest results to the pages in docs/internals"
    )
    options = parser.parse_args(arguments)
    if options.compared and not options.earlier:
        parser.error("--compared needs a commit; fix: add --earlier COMMIT")
    return options


def main(arguments: list[str]) -> int:
    """Run the selected benchmarks, and return the exit code."""
    options = parse(arguments)
    if options.docs:
        page.write()
        return 0
    if uncompiled := machine.list_uncompiled_modules():
        sys.exit(
            f"bench: the C code is not compiled ({', '.join(uncompiled)}), so some rates would be far too low;"
            " fix: install a C compiler and Python's headers, then run `make clean bench`"
        )
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # this also stops the servers
    far = FarRedis(), FarWorker(), FarKafka(), FarCelery()
    libraries = Quix(), Celery(), *QUEUES, FASTSTREAM, NATS
    known = Tansu(), Worker(), Dev(), Copies(), Voters(), Kafka(), *libraries, *far
    contenders = [each for each in known if each.available()]
    if options.contender:
        contenders = [c for c in contenders if c.name in options.contender]
    elif options.quick:
        quick = BASELINE, KAFKA, "valkey", "dev", "quix"
        contenders = [c for c in contenders if c.name in quick or (options.only and c in far)]
    if options.earlier:
        names = [contender.name for contender in contenders]
        if Dev.name in names:
            contenders.append(Earlier(options.earlier))
        if Worker.name in names:
            contenders.append(EarlierWorker(options.earlier))
    workloads = [w for w in harness.choose(WORKLOADS, options.only) if any(c.name in w.contenders for c in contenders)]
    if options.quick and not options.only:
        workloads = [workload for workload in workloads if not workload.once]
    if options.compared:
        workloads = [workload for workload in workloads if harness.compares_speed(workload, contenders)]
    if not workloads:
        sys.exit("bench: nothing has this name. Workloads: " + ", ".join(w.name for w in WORKLOADS))
    console = Console(width=None if sys.stdout.isatty() else 160)
    run = measure(options, workloads, contenders, console)
    report.print_table(run, console)
    if path := file_of(run, options):
        console.print(f"{sum(run['seconds'].values())} s; results in {path.name}")
        if options.output is None:
            page.write()
    grows = any(found["passes"] is False for found in report.growth_rows(run["measures"]).values())
    return 1 if grows or run["slower"] or run["failures"] else 0


def measure(
    options: argparse.Namespace, workloads: list[Workload], contenders: list[Contender], console: Console
) -> dict[str, Any]:
    """Run the workloads. After each, write the results file, so that a run that is stopped has results, too."""
    sizes, rounds = (QUICK, options.rounds or 1) if options.quick else (FULL, options.rounds or 3)
    run: dict[str, Any] = {
        "date": datetime.now(UTC).isoformat(timespec="seconds"),
        "mode": "quick" if options.quick else "full",
        "only": options.only,
        "rounds": rounds,
        "seconds": {},
        "note": options.note,
        "commit": machine.commit(),
        "machine": machine.describe(contenders),
        "contenders": {contender.name: contender.title for contender in contenders},
        "failures": [],
        "slower": [],
        "others_cpu_share": 0.0,
    }
    results = harness.Results()
    others = machine.Others()
    try:
        with console.status("starting") as status:
            for workload in workloads:
                began = time.monotonic()
                failures = harness.measure(workload, contenders, sizes, rounds, results, status.update)
                run["failures"] += [asdict(failure) for failure in failures]
                run["slower"] += harness.find_slower(results, workload.measures)
                run["seconds"][workload.name] = round(time.monotonic() - began)
                run["measures"] = harness.as_json(results)
                if path := file_of(run, options):
                    report.save(run, path)
                if not console.is_terminal:
                    console.print(f"{datetime.now():%H:%M:%S} {workload.name}: {run['seconds'][workload.name]} s")
    finally:
        for contender in contenders:
            contender.close()
    run["others_cpu_share"] = others.share()  # only now, the CPU time of all servers is known
    if path := file_of(run, options):
        report.save(run, path)
    return run


def file_of(run: dict[str, Any], options: argparse.Namespace) -> Path | None:
    """The results file. Without `--output`, only a full run has one."""
    if options.output or options.quick or options.only or options.contender or options.compared:
        return cast(Path | None, options.output)
    return report.RESULTS / f"{run['date'][:10]}-{machine.slug()}.json"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
