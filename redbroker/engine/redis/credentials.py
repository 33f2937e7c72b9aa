"""Reads the login for Redis from a `CredentialProvider` of redis-py, for example one for AWS IAM or Microsoft Entra.

Such logins expire, so the provider is asked again and again. If it fails or blocks, the last login stays in use. The
texts of its errors are not logged, because they can contain a token.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from redbroker.base.errors import ErrorCode
from redbroker.base.folded_log import FoldedLog
from redbroker.base.timeouts import timeout
from redbroker.engine.storage import StorageError

KEPT_S = 30.0
RETRY_S = 5.0
SLOW_S = 1.0
HUNG_S = 10.0
"""After so long, it is asked again in another thread."""
THREADS_MAX = 20
FIRST_S = 4.0
"""How long a connection waits for the first login. Later, it waits for `SLOW_S` and uses the last one."""

log = logging.getLogger(__name__)

Login = tuple[str, bytes]
"""A user, or an empty text for the default user, and a password."""


class Credentials:
    """The present login. `provider` is an object, or the name of a function that returns one: `module:function`."""

    def __init__(self, provider: Any) -> None:
        self.changed = asyncio.Event()
        """Set when the provider has a new login, if it reports that."""
        self._provider = _load(provider) if isinstance(provider, str) else provider
        self._login: Login | None = None
        self._due_s = 0.0
        self._problem = ""
        self._problems = FoldedLog(log)
        self._asking: asyncio.Task[None] | None = None
        self._threads = threading.Semaphore(THREADS_MAX)

    async def login(self) -> Login:
        """Return the login. Raises `StorageError` if the provider has not returned any yet."""
        loop = asyncio.get_running_loop()
        if loop.time() >= self._due_s:
            if self._asking is None or self._asking.done():
                self._asking = loop.create_task(self._ask())
            await asyncio.wait([self._asking], timeout=SLOW_S if self._login else FIRST_S)
        if self._login is None:
            raise StorageError(ErrorCode.BROKER_NOT_AVAILABLE, f"The credential_provider {self._problem}.")
        return self._login

    def expire(self) -> None:
        """Ask the provider before the next login: Redis has rejected this one."""
        self._due_s = 0.0

    async def _ask(self) -> None:
        loop = asyncio.get_running_loop()
        self._listen(loop)
        slow = loop.call_later(SLOW_S, self._failed, f"has not returned a login for {SLOW_S:g} s")
        try:
            async with timeout(HUNG_S):
                found = await self._in_thread(self._provider.get_credentials)
                if isinstance(found, NotImplementedError):
                    found = await self._provider.get_credentials_async()
            if isinstance(found, BaseException):
                self._failed(f"failed with {type(found).__name__}")
            elif (login := _read(found)) is None:
                self._failed(f"returned {type(found).__name__}, but must return a tuple: (user, password)")
            else:
                self._login, self._due_s = login, loop.time() + KEPT_S
        except Exception as error:
            self._failed(f"failed with {type(error).__name__}")
        finally:
            slow.cancel()

    async def _in_thread(self, call: Callable[[], Any]) -> Any:
        """Return the result of a function that can block forever, or its exception, which may also be SystemExit.

        Its thread does not keep the process alive. If too many of them hang, raises TimeoutError.
        """
        if not self._threads.acquire(blocking=False):
            raise TimeoutError
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()  # it can end after HUNG_S

        def run() -> None:
            try:
                found = call()
            except BaseException as error:
                found = error
            self._threads.release()
            future.set_result(found)

        threading.Thread(target=run, name="credential_provider", daemon=True).start()
        return await asyncio.wrap_future(future)

    def _failed(self, problem: str) -> None:
        self._problem = problem
        self._due_s = asyncio.get_running_loop().time() + RETRY_S
        self._problems.add(
            problem,
            logging.WARNING,
            "The credential_provider %s. It is asked again%s.",
            problem,
            ", and the last login stays in use" if self._login else "",
        )

    def _listen(self, loop: asyncio.AbstractEventLoop) -> None:
        """A `StreamingCredentialProvider` reports new logins, and errors, from its own thread."""

        def changed() -> None:
            self.expire()
            self.changed.set()

        def report(_: object) -> None:
            with contextlib.suppress(RuntimeError):  # the event loop has ended
                loop.call_soon_threadsafe(changed)

        for name in ("on_next", "on_error"):
            if (listen := getattr(self._provider, name, None)) is not None:
                listen(report)


def _read(found: Any) -> Login | None:
    """The login that a provider has returned. redis-py accepts text and bytes. None: it is no login."""
    if not isinstance(found, tuple | list) or len(found) not in (1, 2):
        return None
    user, password = (each.encode() if isinstance(each, str) else each for each in ("", *found)[-2:])
    if not isinstance(password, bytes) or not isinstance(user or b"", bytes):
        return None
    return (user or b"").decode(), password


def _load(name: str) -> Any:
    """Import a provider. Raises `StorageError`."""
    import pkgutil  # most processes have no provider

    try:
        try:
            pkgutil.resolve_name(name)
        except ImportError:  # only then are modules taken from the current folder
            if os.getcwd() not in sys.path:
                sys.path.append(os.getcwd())
        provider = pkgutil.resolve_name(name)()
        _ = provider.get_credentials
        return provider
    except Exception as error:
        reason = str(error) if isinstance(error, ImportError | AttributeError) else type(error).__name__
        raise StorageError(
            ErrorCode.INVALID_CONFIG,
            f"credential_provider cannot be used: {reason}; fix: name a function that returns a provider, as in"
            " module:function.",
        ) from None
