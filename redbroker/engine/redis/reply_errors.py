"""Translates errors from Redis to Kafka's error codes. No other module does this.

The first word of a Redis error is its code. The text behind it differs between servers. Scripts use the name of a Kafka
error as the code.
"""

import re
from typing import Any

import hiredis

from redbroker.base.errors import ErrorCode

# The command did not run, and may succeed soon, perhaps on another node: the server or the cluster is changing.
TRANSIENT = frozenset({"TRYAGAIN", "CLUSTERDOWN", "LOADING", "READONLY", "MASTERDOWN", "BUSY"})

# The script did not run: replicas do not have the partition's new leader epoch yet (lib/leader_epoch.lua).
UNSETTLED = "UNSETTLED"

# The data need a later version than this process has (lib/too_old.lua).
TOO_OLD = "TOO_OLD"

# A permission is missing halfway through a script. What it had written remains.
SCRIPT_STOPPED = ("ERR ACL failure in script", "ERR The user executing the script")

# The codes of a server that a proxy may pass on behind its own "ERR", as in "ERR READONLY You can't write …".
SERVER_CODES = TRANSIENT | {"OOM", "MISCONF", "NOREPLICAS", "NOSCRIPT"}

# Words in errors that the same command gets again, on any connection: it is forbidden, or it or its script is wrong.
LASTING_ERROR = re.compile(
    "^(NOPERM|NOAUTH|WRONGPASS|WRONGTYPE|CROSSSLOT|FENCED)|unknown (sub)?command|wrong number of arguments|syntax error"
    "|user_script|user_function| script: "
)

CODES = {
    "OOM": ErrorCode.KAFKA_STORAGE_ERROR,
    "MISCONF": ErrorCode.KAFKA_STORAGE_ERROR,
    "NOREPLICAS": ErrorCode.NOT_ENOUGH_REPLICAS,
    TOO_OLD: ErrorCode.UNSUPPORTED_VERSION,
} | dict.fromkeys((*TRANSIENT, UNSETTLED, "MOVED", "ASK", "UNBLOCKED"), ErrorCode.NOT_LEADER_OR_FOLLOWER)

CODES |= {name: code for name, code in ErrorCode.__members__.items() if name != "NONE"}


ERRORS_OF_EXISTING_COMMANDS = ("NOSCRIPT", "wrong number of arguments", "with replica instances")
"""Errors of commands that exist. The last one is from a master that was just replaced."""
FORBIDDEN_COMMAND = re.compile("run the '([a-z|]+)' command")
ACL_FIX = "`redbroker doctor --redis-acl worker` (or app) prints the permissions that it needs."
ENABLE_FIX = "enable it in Redis (rename-command) or its proxy, or use a service that docs/guides/redis.md names"


def code_of(error_message: str) -> str:
    """Return the code of a Redis error, which is its first word.

    A proxy may put "ERR" before the code of its server. That is left out.

    One error has no code of its own: with cluster-allow-reads-when-down, a cluster that is down stops a script at its
    first write. That counts as CLUSTERDOWN.
    """
    if "while the cluster is down" in error_message:
        return "CLUSTERDOWN"
    server_code = error_message.removeprefix("ERR ").partition(" ")[0].lstrip("-")
    if server_code in SERVER_CODES:
        return server_code
    return error_message.partition(" ")[0]


def is_unknown(error_message: str) -> bool:
    """Return whether an error has no known meaning, such as one in a proxy's own words.

    The command may have run or not, and it may succeed on another connection.
    """
    code = code_of(error_message).lstrip("-")
    is_script_missing = code == "NOSCRIPT" or error_message.startswith("ERR Function not found")
    is_known = code in CODES or is_script_missing or error_message.startswith(SCRIPT_STOPPED)
    return not is_known and not LASTING_ERROR.search(error_message)


def is_refusal(reply: Any) -> bool:
    """Return whether a reply shows that the server never runs this command: it is forbidden, renamed or unknown.

    Other error replies do not count, such as those of a full server, of a failover, or about missing arguments.
    """
    if not isinstance(reply, hiredis.ReplyError):
        return False
    error_message = str(reply)
    if code_of(error_message) in CODES:
        return False
    return not any(words in error_message for words in ERRORS_OF_EXISTING_COMMANDS)


def translate(error_message: str) -> tuple[ErrorCode, str]:
    """Return the Kafka code for a Redis error, and a message for users that contains no arguments of the command."""
    redis_code = code_of(error_message).lstrip("-")
    kafka_code = CODES.get(redis_code, ErrorCode.UNKNOWN_SERVER_ERROR)
    if redis_code in CODES:  # servers append ", script: <sha>, on @user_script:<line>."
        error_message = error_message.partition(" script: ")[0].rstrip(", ")
    if (
        redis_code in ErrorCode.__members__ or redis_code == TOO_OLD
    ):  # one of our scripts has returned "<code> <message>"
        return kafka_code, error_message.partition(" ")[2]
    if redis_code == "NOPERM" or error_message.startswith(SCRIPT_STOPPED):
        return (
            ErrorCode.CLUSTER_AUTHORIZATION_FAILED,
            f"The Redis user may not {_describe_forbidden_action(error_message)}. {ACL_FIX}",
        )
    if redis_code in ("NOAUTH", "WRONGPASS"):
        login_message = "Redis rejected the login: check storage_url, storage_username and storage_password_file."
        return ErrorCode.CLUSTER_AUTHORIZATION_FAILED, login_message
    error_message = error_message.partition(", with args beginning with")[0]  # arguments can be secret
    return kafka_code, f"Redis returned an error: {error_message}"


def _describe_forbidden_action(error_message: str) -> str:
    """Return what a Redis user may not do, such as `run XADD`, from an error of Redis 7 and later, or of Valkey."""
    if command := FORBIDDEN_COMMAND.search(error_message):
        return f"run {command[1].replace('|', ' ').upper()}"
    for resource in ("key", "channel"):
        if resource in error_message:
            return f"use a {resource} that RedBroker needs"
    return "run a command in a script of RedBroker"
