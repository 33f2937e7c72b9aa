"""How much longer the pauses between polls are in a large cluster.

Each process polls the master with the metadata, so its load would grow with the number of workers.
"""

from __future__ import annotations

from collections.abc import Callable

WORKERS_FEW = 250
STRETCH_MAX = 4.0

Stretch = Callable[[], float]
"""Returns the current result of `stretch_for`."""


def stretch_for(workers: int) -> float:
    """The factor for pauses: 1 with up to `WORKERS_FEW` workers. Then it grows with them, up to `STRETCH_MAX`."""
    return min(max(1.0, workers / WORKERS_FEW), STRETCH_MAX)


def unstretched() -> float:
    """The `Stretch` of a part that does not know the workers."""
    return 1.0
