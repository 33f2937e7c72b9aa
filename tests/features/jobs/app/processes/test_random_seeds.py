"""Children draw different random numbers, unless a hook sets a seed."""

import os
import random
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from redbroker import RedBroker
from redbroker.features.jobs.app.processes.random_seeds import seed_anew
from tests.support.servers import Server


@pytest.mark.slow
@pytest.mark.parametrize("has_seed", [False, True])
async def test_two_children_draw_the_same_only_with_a_seed_of_a_hook(
    valkey: Server, tmp_path: Path, has_seed: bool
) -> None:
    app = RedBroker(valkey.url)
    folder = tmp_path / "children"
    folder.mkdir()
    own = random.Random()
    modern = np.random.default_rng()
    legacy = np.random.RandomState()

    @app.around_process
    def seed() -> Iterator[None]:
        if has_seed:
            own.seed(7)
            modern.bit_generator.state = np.random.PCG64(7).state
            legacy.seed(7)
            np.random.seed(7)
        yield

    @app.queue("samples", concurrency=2).function(own_process=True, result=True)
    def draw() -> list[float]:
        (folder / str(os.getpid())).touch()
        while len(os.listdir(folder)) < 2:
            time.sleep(0.01)
        return [own.random(), modern.random(), legacy.rand(), np.random.rand()]

    async with app:
        jobs = await draw.send(), await draw.send()
        first, second = [await job.result(timeout_s=30) for job in jobs]
    assert [one == other for one, other in zip(first, second, strict=True)] == [has_seed] * 4


def test_pytorch_is_seeded_if_it_is_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    torch = Mock()
    monkeypatch.setitem(sys.modules, "torch", torch)
    seed_anew([])
    torch.default_generator.seed.assert_called_once_with()
