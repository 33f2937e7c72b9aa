"""Logs open connections in again when the login for Redis has changed: the server would close them when it expires.

Connections with subscriptions cannot do that. The server closes them, and they are opened again at once.
"""

import asyncio
import logging
import random
from collections.abc import Callable, Iterable

from redbroker.base.periodic import repeat
from redbroker.engine.redis.connection import Connection, build_auth_command, check_login
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import Address, StorageError

RENEW_S = 60.0

log = logging.getLogger(__name__)


async def renew_logins(access: Access, connections: Callable[[], Iterable[tuple[Address, Connection]]]) -> None:
    """Keep the login of all open connections up to date. Never returns.

    The login is read again about every minute, and when its provider reports a change. Each connection with another
    login sends AUTH, in order with its other commands.
    """
    changed = access.credentials.changed if access.credentials else asyncio.Event()
    await repeat(
        "The renewal of the login",
        lambda: _renew(access, connections),
        lambda: RENEW_S * random.uniform(0.8, 1.0),  # not all processes at the same time
        wake_up=changed,
    )


async def _renew(access: Access, connections: Callable[[], Iterable[tuple[Address, Connection]]]) -> None:
    """Read the login, and send AUTH on each open connection that has another one. After an error, the old one stays."""
    try:
        login = await access.login()
    except StorageError as error:
        log.warning("Open connections keep their login for Redis. %s", error.message)
        return
    for address, connection in connections():
        if connection.login == login:
            continue
        try:
            (reply,) = await connection.ask(build_auth_command(login))
            check_login(address, access, login, "AUTH", reply)
        except StorageError as error:
            log.warning("An open connection keeps its login. %s", error.message)
        except OSError:
            continue  # the next connection or the next renewal uses the new login
        else:
            connection.login = login
