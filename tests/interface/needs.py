"""What RedBroker needs from a machine and from Redis.

This list must not grow: the Redis users of installations have only the permissions that an earlier version printed.
"""

import tomllib
from collections.abc import Iterator
from pathlib import Path

from redbroker.engine.redis.checks import VERSION_MIN
from redbroker.engine.redis.permissions import format_acl_rules
from redbroker.features.quorum.redis.permissions import format_voter_rules

PROJECT = Path(__file__).parents[2] / "pyproject.toml"


def needs() -> Iterator[str]:
    """All lines."""
    yield f"Python {tomllib.loads(PROJECT.read_text())['project']['requires-python']}"
    yield f"Redis >={'.'.join(map(str, VERSION_MIN))}"
    users = {
        "workers": format_acl_rules("rb", worker=True),
        "apps": format_acl_rules("rb", worker=False),
        "voters": format_voter_rules(),
    }
    for user, rules in users.items():
        yield from (f"Redis user of {user} {rule}" for rule in rules.split())
