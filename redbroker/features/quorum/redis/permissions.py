"""The permissions that the Redis user of voters needs. Voters need powerful commands, but read no records."""

from redbroker.engine.keys import copies_key
from redbroker.engine.redis.permissions import COMMAND_IN_SCRIPT, format_check_request, format_rule
from redbroker.engine.scripts import script
from redbroker.features.quorum import LUA

VOTER_COMMANDS = (
    "EVAL", "WAIT", "INFO", "HGET", "HMGET", "DEL", "WATCH", "MULTI", "EXEC", "ASKING", "READONLY", "REPLICAOF",
    "CLUSTER FAILOVER", "CLUSTER MYID", "CLUSTER NODES", "CLUSTER REPLICATE",
    "CONFIG GET", "CONFIG SET", "CONFIG REWRITE", "CLIENT KILL", "CLIENT PAUSE", "CLIENT UNPAUSE", "CLIENT SETNAME",
    "ACL USERS",
)  # fmt: skip
"""What voters and `redbroker cluster` send, besides the commands in `name_copies.lua`."""
OPTIONAL_VOTER_COMMANDS = ("CLUSTER INFO",)
"""What only `redbroker cluster pause-failover` and `resume-failover` send. Voters do not check it."""


def format_voter_rules() -> str:
    """Return the rules of `ACL SETUSER` for the Redis user of voters.

    Applying these rules to an existing user does not change its passwords.
    """
    commands_in_script = COMMAND_IN_SCRIPT.findall(script("name_copies", LUA).source.decode())
    commands = sorted({*VOTER_COMMANDS, *OPTIONAL_VOTER_COMMANDS, *commands_in_script})
    command_rules = " ".join(map(format_rule, commands))
    return f"on resetkeys ~{copies_key().decode()}* resetchannels -@all {command_rules}"


def build_voter_check_requests() -> list[str]:
    """Return the arguments of `PERMISSION_CHECK_SCRIPT` that ask for all permissions of voters.

    Each begins with its command.
    """
    return [format_check_request(command, copies_key().decode()) for command in VOTER_COMMANDS]
