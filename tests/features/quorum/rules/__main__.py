"""`python -m tests.features.quorum.rules 5000` runs so many random schedules of each model, and prints what they did.

`… 5000 --first 1000` begins with another seed. Exit code 1: a schedule has broken a promise; it is printed with its
seed. QUORUM_SCHEDULES sets how many the tests run.
"""

import argparse
import os
import sys
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.features.quorum.rules import shard_model, voters_model


def run_voters(seed: int) -> Counter[str]:
    """Voters and candidates."""
    world = voters_model.run(seed)
    return Counter(terms=world.terms, changes=len(world.stored), acknowledged=len(world.acknowledged))


def run_shard(seed: int, cluster: bool) -> Counter[str]:
    """Copies, leaders and writers."""
    world = shard_model.run(seed, cluster=cluster)
    return Counter(terms=world.term, masters=world.shard.epoch, acknowledged=len(world.acknowledged))


MODELS: dict[str, Callable[[int], Counter[str]]] = {
    "voters": run_voters,
    "shard": partial(run_shard, cluster=False),
    "shard of a Redis Cluster": partial(run_shard, cluster=True),
}


def try_seed(name: str, seed: int) -> Counter[str] | str:
    """Run one schedule. Returns what it did, or which promise it has broken."""
    try:
        return MODELS[name](seed)
    except voters_model.Violation as violation:
        return f"seed {seed}: {violation}"


def main() -> None:
    """Run all models, on all processors."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("schedules", type=int)
    parser.add_argument("--first", type=int, default=0)
    options = parser.parse_args()
    seeds = range(options.first, options.first + options.schedules)
    broken = False
    with ProcessPoolExecutor(os.cpu_count()) as pool:
        for name in MODELS:
            total: Counter[str] = Counter()
            for result in pool.map(partial(try_seed, name), seeds, chunksize=20):
                if isinstance(result, str):
                    broken = True
                    print(f"{name}, {result}", flush=True)
                else:
                    total += result
            print(f"{name}: {options.schedules} schedules, {dict(total)}", flush=True)
    sys.exit(broken)


if __name__ == "__main__":
    main()
