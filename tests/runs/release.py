"""Runs what must pass before a release, besides `.ci/run`: `make release`. Arguments name the only parts to run.

The variable FOLDER names the folder with the trees of the clients' suites.
"""

import os
import shlex
import shutil
import sys
from pathlib import Path

from tests.kafka_clients.suites.catalogue import SUITES
from tests.runs.parts import FAULT_SETUPS, describe_checkout, format_duration, print_results, run_part
from tests.system.earlier.releases import LAST_RELEASE

LOGS = Path("build/release")
PROGRAMS = ("java", "mvn", "npm", "go", "kcat", "nft", "micromamba", "python3.15")
FAULT_MINUTES = 0.5
COMBINATIONS = (
    "tests/system/test_drawn_permissions.py",
    "tests/system/test_mixed_versions.py",
    "tests/engine/redis/test_probes.py",
    "tests/features/outbox/test_relay.py",
    "tests/kafka_clients",
    "tests/system/test_kubernetes.py",
    "tests/manual",
)
"""Their long cases combine permissions, clients, servers or database drivers, or follow the manual."""


def list_parts(seed: int) -> dict[str, str]:
    """Return the command of each part. The seed chooses the faults and the samples."""
    fault_runs = {
        name: f'make faults MINUTES={FAULT_MINUTES} SEED={seed + index} ARGS="{options}"'
        for index, (name, options) in enumerate(FAULT_SETUPS.items(), start=1)
    }
    # Each suite is a part: then a missing tree fails it, and its two runs fit into the time limit of a part.
    folder = shlex.quote(os.environ.get("FOLDER", ""))
    suite_runs = {
        suite.name: f'make suites FOLDER={folder} ARGS="--only {suite.name} --earlier {LAST_RELEASE}"'
        for suite in SUITES
    }
    # One round is enough, because a row that seems slower gets more.
    comparison = f"--earlier {LAST_RELEASE} --compared --rounds 1"
    return {
        "last-release": "make test-last-release",
        **fault_runs,
        # In so short a time, drawn faults could lose no record. These tests plan their losses.
        "lossy": "make test-long ARGS=tests/system/test_faults_lossy.py",
        "incidents": "make test-long ARGS=tests/system/test_incidents.py",
        "kafka-clients": f"make test-kafka-clients SAMPLE={seed} ARGS=\"-m 'matrix and not long'\"",
        **suite_runs,
        "speed": f'make bench ARGS="--contender dev {comparison}"',
        "speed-sdk": f'make bench ARGS="--contender valkey {comparison}"',
        "sdk-over-kafka": f"make test-sdk-over-kafka SAMPLE={seed}",
        "combinations": f"make test-long SAMPLE={seed} ARGS=\"-m 'long and not matrix' {' '.join(COMBINATIONS)}\"",
        "kubernetes": "make test-long ARGS=tests/system/test_kubernetes_cluster.py",
        "update": f'make faults FROM={LAST_RELEASE} MINUTES={FAULT_MINUTES} SEED={seed} ARGS="--rate 10"',
        "stored": "make test ARGS=\"-m '' tests/system/test_stored_data.py tests/system/earlier\"",
        "redis-versions": "make test-redis-versions",
        "sdk-install": "make test-sdk-install",
        "next-python": "make test-next-python",
    }


def find_obstacle(checkout: str) -> str | None:
    """Return why a whole run cannot pass, so that it does not take an hour to show that."""
    if checkout.endswith("+"):
        return "a release is tested on one commit, but files have changed; fix: commit them"
    if missing := [program for program in PROGRAMS if not shutil.which(program)]:
        return f"a release needs {', '.join(missing)}; fix: see docs/internals/releases.md#the-parts-of-a-release"
    if missing := list_missing_trees():
        return (
            f"a release needs the trees {', '.join(missing)}; fix: make release FOLDER=PATH, with the trees of"
            " docs/internals/releases.md#tests-of-other-clients"
        )
    return None


def list_missing_trees() -> list[str]:
    """Return the names of the suites' trees that FOLDER lacks. Without that variable, all are missing."""
    folder = os.environ.get("FOLDER")
    names = {f"{suite.prefix}VERSION" for suite in SUITES if not folder or not suite.tree_in(Path(folder))}
    return sorted(names)


def main(names: list[str]) -> str | None:
    """Run the named parts, or all. Return what is wrong."""
    checkout = describe_checkout()
    parts = list_parts(seed=int(checkout[:5], 16))
    if unknown := [name for name in names if name not in parts]:
        return f"a release has no part {unknown[0]}; fix: choose from {' '.join(parts)}"
    if not names and (obstacle := find_obstacle(checkout)):
        return obstacle

    print(f"{len(names or parts)} of {len(parts)} parts will run. The output of each is in {LOGS}.")
    results = []
    checkouts = {checkout}
    for name in names or parts:
        results.append(run_part(name, parts[name], LOGS))
        checkouts.add(describe_checkout())
    print_results(results)

    if failed := [result.name for result in results if result.outcome != "passed"]:
        return f'{checkout} has not passed. To run only these parts again: make release PARTS="{" ".join(failed)}"'
    if len(checkouts) > 1:
        return "files have changed during the run, so no commit has passed; fix: run it in a clone of its own"
    duration = format_duration(sum(result.seconds for result in results))
    print(f"{checkout} has passed {len(results)} of {len(parts)} parts in {duration} minutes.")
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
