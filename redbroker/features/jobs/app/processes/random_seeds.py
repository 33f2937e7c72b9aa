"""Gives each child random numbers of its own. A fork copies the state of a generator, so all would draw the same.

Python seeds only the functions of `random` anew after a fork, and neither numpy nor any generator object.
"""

import gc
import random
import sys
from typing import Any


def find_generators() -> list[Any]:
    """Return the generator objects of `random` and numpy that exist in this process. Call it before the fork."""
    classes: tuple[type, ...] = (random.Random,)
    if numpy_random := sys.modules.get("numpy.random"):
        classes += (numpy_random.BitGenerator,)
    # `isinstance` would make lazy objects, such as Django's settings, load what they stand for.
    return [candidate for candidate in gc.get_objects() if issubclass(type(candidate), classes)]


def seed_anew(generators: list[Any]) -> None:
    """Seed these generators, and the global ones of numpy and PyTorch, from the operating system."""
    for generator in generators:
        if isinstance(generator, random.Random):
            random.Random.seed(generator)  # a subclass may need arguments
        elif type(generator).__module__.startswith("numpy."):
            generator.state = type(generator)().state
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()
