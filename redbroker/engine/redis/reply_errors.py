"""Translates errors from Redis to Kafka's error codes. No other module does this.

The first word of a Redis error is its code. The text behind it differs between servers. Scripts use the name of a Kafka
error as the code.
"""

from __future__ import annotations

import re

from redbroker.base.errors import ErrorCode

# The command did not run, and may succeed soon, perhaps on another node: the server or the cluster is changing.
TRANSIENT = frozenset({"TRYAGAIN", "CLUSTERDOWN", "LOADING", "READONLY", "MASTERDOWN", "BUSY"})

# The script did not run: replicas do not have the partition's new leader epoch yet (lib/leader_epoch.lua).
UNSETTLED = "UNSETTLED"

# The data need a later version than this process has (lib/too_old.lua).
TOO_OLD = "TOO_OLD"

# A right is missing halfway through a script. What it had written remains.
SCRIPT_STOPPED = ("ERR ACL failure in script", "ERR The user executing the script")

CODES = {
    "OOM": ErrorCode.KAFKA_STORAGE_ERROR,
    "MISCONF": ErrorCode.KAFKA_STORAGE_ERROR,
    "NOREPLICAS": ErrorCode.NOT_ENOUGH_REPLICAS,
    TOO_OLD: ErrorCode.UNSUPPORTED_VERSION,
} | dict.fromkeys((*TRANSIENT, UNSETTLED, "MOVED", "ASK", "UNBLOCKED"), ErrorCode.NOT_LEADER_OR_FOLLOWER)

CODES |= {name: code for name, code in ErrorCode.__members__.items() if name != "NONE"}


COMMAND = re.compile("run the '([a-z|]+)' command")
ACL = "`redbroker doctor --redis-acl worker` (or app) prints the permissions that it needs."
ENABLE = "enable it in Redis (rename-command) or its proxy, or use a service that docs/guides/redis.md names"


def code_of(text: str) -> str:
    """The first word of an error. With cluster-allow-reads-when-down, CLUSTERDOWN stops a script at its first write."""
    return "CLUSTERDOWN" if "while the cluster is down" in text else text.partition(" ")[0]


def translate(text: str) -> tuple[ErrorCode, str]:
    """The Kafka code and the message for a Redis error."""
    word = code_of(text).lstrip("-")
    code = CODES.get(word, ErrorCode.UNKNOWN_SERVER_ERROR)
    if word in CODES:  # servers append ", script: <sha>, on @user_script:<line>."
        text = text.partition(" script: ")[0].rstrip(", ")
    if word in ErrorCode.__members__ or word == TOO_OLD:
        return code, text.partition(" ")[2]
    if word == "NOPERM" or text.startswith(SCRIPT_STOPPED):
        return ErrorCode.CLUSTER_AUTHORIZATION_FAILED, f"The Redis user may not {_forbidden(text)}. {ACL}"
    if word in ("NOAUTH", "WRONGPASS"):
        sentence = "Redis rejected the login: check storage_url, storage_username and storage_password_file."
        return ErrorCode.CLUSTER_AUTHORIZATION_FAILED, sentence
    text = text.partition(", with args beginning with")[0]  # they can be records or passwords
    return code, f"Redis returned an error: {text}"


def _forbidden(text: str) -> str:
    """What a Redis user may not do, by the texts of Redis 7 and later, and of Valkey."""
    if command := COMMAND.search(text):
        return f"run {command[1].replace('|', ' ').upper()}"
    for what in ("key", "channel"):
        if what in text:
            return f"use a {what} that RedBroker needs"
    return "run a command in a script of RedBroker"
