"""Sends a few commands to one server over a new connection: to a replica, a Sentinel, or an unknown server."""

import asyncio
import os
from collections.abc import Sequence
from typing import Any

import hiredis

from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.connection import connected
from redbroker.engine.redis.reply_errors import ACL_FIX, ENABLE_FIX, TRANSIENT, code_of
from redbroker.engine.redis.target import Access
from redbroker.engine.redis.tls import suggest_tls_fix
from redbroker.engine.storage import Address, Argument, StorageError, parse_hash, parse_info

TIMEOUT_S = 2.0


def describe_connection_error(error: Exception) -> str:
    """Return the message of a connection error, without the address that asyncio repeats, and with a fix for TLS."""
    if isinstance(error, ConnectionRefusedError | FileNotFoundError | PermissionError) and error.errno:
        return os.strerror(error.errno)
    message = str(error) or "no reply"
    return message + suggest_tls_fix(error)


async def ask_allowing_errors(
    address: Address, access: Access, *commands: Sequence[Argument], timeout_s: float = TIMEOUT_S
) -> list[Any]:
    """Send commands to one server over a new connection, and return the replies. Error replies are among them.

    Raises OSError if the connection fails, and `StorageError` if the login does.
    """
    # INFO is harmless even if the login fails, so it is sent with the login. That saves a round trip.
    only_info = all(command[0] == "INFO" for command in commands)
    first_commands = commands if only_info else ()
    async with connected(address, access, timeout_s, first_commands) as connection, asyncio.timeout(timeout_s):
        replies = connection.first_replies or await connection.ask(*commands)
    for reply in replies:
        if isinstance(reply, Exception) and not isinstance(reply, hiredis.ReplyError):
            raise reply
    return replies


async def ask(
    address: Address, access: Access, *commands: Sequence[Argument], timeout_s: float = TIMEOUT_S, optional: int = 0
) -> list[Any]:
    """Send commands to one server over a new connection, and return the replies.

    An error reply raises `StorageError`. The last `optional` commands may be forbidden, renamed or unknown: their error
    replies become None. Raises OSError if the connection fails.
    """
    replies = await ask_allowing_errors(address, access, *commands, timeout_s=timeout_s)
    required_commands = commands[: len(commands) - optional]
    for command, reply in zip(required_commands, replies, strict=False):
        if isinstance(reply, Exception):
            command_name = " ".join(map(str, command[:2]))
            message = f"Redis at {address}, named by storage_url, rejected {command_name}: {reply}."
            if code_of(str(reply)) in TRANSIENT:
                raise StorageError(ErrorCode.BROKER_NOT_AVAILABLE, message)
            if "NOPERM" in message:
                message += f" {ACL_FIX}"
            elif "unknown command" in message:
                message += f" fix: {ENABLE_FIX}."
            raise StorageError(ErrorCode.CLUSTER_AUTHORIZATION_FAILED, message)
    return [None if isinstance(reply, Exception) else reply for reply in replies]


async def read_info(address: Address, access: Access, section: str, timeout_s: float = TIMEOUT_S) -> dict[str, str]:
    """Ask one server for a section of INFO, and return its fields. Raises OSError or `StorageError`."""
    (reply,) = await ask(address, access, ("INFO", section), timeout_s=timeout_s)
    return parse_info(reply)


def read_pairs(reply: Sequence[bytes]) -> dict[str, str]:
    """Return the names and values in a reply to CONFIG GET or SENTINEL, both as strings."""
    return {name: value.decode() for name, value in parse_hash(reply).items()}
