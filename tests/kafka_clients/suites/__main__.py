"""Runs the test suites of other Kafka clients, for the results in docs/reference/protocol.md. Downloads nothing."""

import argparse
import asyncio
import datetime
import re
import shutil
import signal
import subprocess
import sys
import tomllib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.kafka_clients.suites.catalogue import SUITES
from tests.kafka_clients.suites.running import (
    FAILED,
    PASSED,
    SKIPPED,
    UNSTEADY,
    Results,
    find_regressions,
    run,
    unknown_failures,
)
from tests.kafka_clients.suites.suite import NotReady, Place, Suite
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess
from tests.system.faults.versions import TODAY, Version, released

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "protocol.md"
KNOWN = Path(__file__).with_name("known_failures.toml")
HEAD = "| suite | version | passed | failed | skipped | date |\n|---|---|---|---|---|---|\n"
OPEN_ACLS = {"acls": "true", "allow_everyone_if_no_acl_found": "true"}
"""Suites create ACLs without a login. In RedBroker, this also needs an ACL for the cluster."""


def main(words: Sequence[str], suites: Sequence[Suite] = SUITES, known: Path = KNOWN, page: Path = PAGE) -> int:
    """Return 1 if a failure is not known, if a test has passed only with `--earlier`, or if no tree can run.

    One tree that is there and cannot run is a failure, too.
    """
    names = [suite.name for suite in suites]
    parser = argparse.ArgumentParser(prog="make suites", description=__doc__)
    parser.add_argument("folder", type=Path, help="contains the trees; the logs go to its folder `logs`")
    parser.add_argument("--only", nargs="+", choices=names, default=names, help="run only these suites")
    brokers = parser.add_mutually_exclusive_group()
    brokers.add_argument("--broker", metavar="HOST:PORT", help="test this broker, and change its data; write no page")
    brokers.add_argument("--earlier", metavar="COMMIT", help="what passes with this commit must pass; write no page")
    options = parser.parse_args(words)
    if not options.folder.is_dir():
        parser.error(f"{options.folder} is no folder; fix: make suites FOLDER=PATH")
    if options.broker and not re.fullmatch(r".+:\d+", options.broker):
        parser.error(f"{options.broker} is no address; fix: --broker HOST:PORT")
    folder = options.folder.resolve()
    lists = tomllib.loads(known.read_text())
    earlier = released(options.earlier) if options.earlier else None
    good = []
    for suite in (suite for suite in suites if suite.name in options.only):
        if not (tree := suite.tree_in(folder)):
            print(f"{suite.name}: skipped, because there is no {folder / suite.prefix}VERSION", flush=True)
            continue
        reasons = {test: reason for reason, tests in lists.get(suite.name, {}).items() for test in tests}
        logs = folder / "logs" / (f"{suite.name}-at-{options.broker}" if options.broker else suite.name)
        earlier_results: Results = {}
        try:
            if earlier:
                earlier_logs = logs.with_name(f"{suite.name}-with-{earlier.name}")
                earlier_results = run_suite(suite, tree, earlier_logs, reasons, version=earlier)
                print(f"{suite.name}: {count_results(earlier_results)} with {earlier.name}", flush=True)
            # No reason excuses a test that the earlier version passes. Without one, it also gets its second run.
            reasons = {test: reason for test, reason in reasons.items() if earlier_results.get(test) != PASSED}
            results = run_suite(suite, tree, logs, reasons, given_broker=options.broker)
        except NotReady as error:
            print(f"{suite.name}: cannot run: {error}", flush=True)
            good.append(False)
            continue
        line = row(suite.name, tree.name.removeprefix(suite.prefix), results, reasons, datetime.date.today())
        print(*remarks(results, reasons), line, sep="\n", flush=True)
        regressions = find_regressions(results, earlier_results)
        for test in regressions:
            print(f"  passed with {options.earlier}, but not now: {test}", flush=True)
        good.append(not unknown_failures(results, reasons) and not regressions)
        if not options.broker and not earlier:
            page.write_text(with_row(page.read_text(), line))
    return 0 if good and all(good) else 1


def run_suite(
    suite: Suite,
    tree: Path,
    logs: Path,
    reasons: Mapping[str, str],
    *,
    version: Version = TODAY,
    given_broker: str | None = None,
) -> Results:
    """Empty the folder `logs`, and run a suite with the given broker, or else with a new worker of `version`."""
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    print(f"{suite.name}: runs; its logs are in {logs}", flush=True)
    with broker_for(suite, given_broker, logs, version) as broker:
        return asyncio.run(run(suite, Place(tree, logs, broker), reasons))


def count_results(results: Results) -> str:
    """Return a summary such as `2 failed, 40 passed`."""
    counts = Counter(results.values())
    return ", ".join(f"{count} {result}" for result, count in sorted(counts.items()))


@contextmanager
def broker_for(suite: Suite, given: str | None, logs: Path, version: Version) -> Iterator[str]:
    """Yield the given address, or that of a new worker of this version with a new Redis."""
    if given:
        if suite.port and given not in (f"127.0.0.1:{suite.port}", f"localhost:{suite.port}"):
            raise NotReady(f"its tests connect to localhost:{suite.port}; fix: start the broker there")
        yield given
        return
    listener = f"plain=plaintext://127.0.0.1:{suite.port}" + f",advertise=localhost:{suite.port}" * bool(suite.port)
    with ExitStack() as stack:
        redis = stack.enter_context(Server())
        settings = OPEN_ACLS | dict(suite.settings)
        for _ in range(suite.node_id):  # each address keeps its node id
            with WorkerProcess(redis.url, version.root, **settings) as earlier:
                earlier.wait_ready()
        worker = stack.enter_context(WorkerProcess(redis.url, version.root, listeners=listener, **settings))
        try:
            port = worker.wait_ready()
        except RuntimeError as error:
            raise NotReady(str(error)) from None
        words = ["acl", "add", "ANONYMOUS", "--cluster", "--operation", "all", "--storage", redis.url]
        command = [sys.executable, "-m", "redbroker", *words]
        subprocess.run(command, cwd=version.root, capture_output=True, timeout=60, check=True)
        try:
            yield f"127.0.0.1:{port}"
        finally:
            (logs / "worker.log").write_text(worker.log())


def remarks(results: Results, reasons: Mapping[str, str]) -> Iterator[str]:
    """Yield a line for each test that needs attention."""
    for test, result in sorted(results.items()):
        if result == FAILED:
            yield f"  failed: {test} ({reasons.get(test, 'NOT KNOWN')})"
        elif result == UNSTEADY:
            yield f"  passed in one of two runs: {test}"
        elif result == PASSED and test in reasons:
            yield f"  passed, although it is a known failure: {test}"


def row(name: str, version: str, results: Results, reasons: Mapping[str, str], day: datetime.date) -> str:
    counts = Counter(results.values())
    passed = f"{counts[PASSED] + counts[UNSTEADY]}" + f" ({counts[UNSTEADY]} in one of two runs)" * (UNSTEADY in counts)
    why = Counter(reasons.get(test, "**not known**") for test, result in results.items() if result == FAILED)
    failed = "; ".join(f"{count}: {reason}" for reason, count in sorted(why.items())) or "0"
    return f"| {name} | {version} | {passed} | {failed} | {counts[SKIPPED]} | {day} |"


def with_row(page: str, line: str) -> str:
    """Return the page with this row in its table. The rows of other suites stay."""
    before, head, after = page.partition(HEAD)
    if not head:
        raise SystemExit(f"the page has no table of suites; fix: add these lines to it\n{HEAD}")
    table = re.match(r"(\|.*\n)*", after)
    assert table
    rows = {each.split("|")[1]: each for each in [*table[0].splitlines(), line]}
    return before + head + "".join(f"{each}\n" for _, each in sorted(rows.items())) + after[table.end() :]


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the worker and the tests are stopped
    sys.exit(main(sys.argv[1:]))
