"""A classic group with one member."""

import pytest

from redbroker.engine import Engine
from tests.support.members import Member


@pytest.fixture
async def member(engine: Engine) -> Member:
    """The only member of the stable group `g`."""
    member = Member(engine.groups, "g", "a")
    await member.enter()
    return member
