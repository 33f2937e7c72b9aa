"""The multiplier for the intervals between polls in a large cluster.

Each process polls the master with the metadata, so its load would grow with the number of workers.
"""

from collections.abc import Callable

SMALL_CLUSTER_WORKERS = 250
MULTIPLIER_MAX = 4.0

IntervalMultiplier = Callable[[], float]
"""A function that returns the present multiplier for poll intervals."""


def compute_interval_multiplier(workers: int) -> float:
    """Return the multiplier for poll intervals in a cluster with so many workers.

    It is 1 with up to `SMALL_CLUSTER_WORKERS`. Then it grows with their number, up to `MULTIPLIER_MAX`.
    """
    return min(max(1.0, workers / SMALL_CLUSTER_WORKERS), MULTIPLIER_MAX)


def get_default_multiplier() -> float:
    """Return 1, which leaves poll intervals unchanged. It is the default until the number of workers is known."""
    return 1.0
