"""Reads the login for Redis from a `CredentialProvider` of redis-py, for example one for AWS IAM or Microsoft Entra.

Such logins expire, so the provider is asked again and again. If it fails or blocks, the last login stays in use. The
messages of its errors are not logged, because they can contain a token.
"""

import asyncio
import contextlib
import logging
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from redbroker.base.background import start_own_task
from redbroker.base.errors import ErrorCode
from redbroker.base.folded_log import RateLimitedLog
from redbroker.base.secret import SecretBytes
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

Login = tuple[str, SecretBytes]
"""A user, or an empty string for the default user, and a password."""


class Credentials:
    """Gets the login for Redis from a credential provider of redis-py, and caches it for a short time.

    `provider` is the provider itself, or the name of a function that returns one: `module:function`.
    """

    def __init__(self, provider: Any) -> None:
        self.changed = asyncio.Event()
        """Set when the provider has a new login, if it reports that."""
        self._provider = _import_provider(provider) if isinstance(provider, str) else provider
        self._login: Login | None = None
        self._next_request_s = 0.0
        self._problem = ""
        self._problem_log = RateLimitedLog(log)
        self._request_task: asyncio.Task[None] | None = None
        self._free_threads = threading.Semaphore(THREADS_MAX)

    async def login(self) -> Login:
        """Return the user and the password. If the cached ones are too old, ask the provider first.

        If the provider fails or is slow, return the last login. Raises `StorageError` if it has never returned one.
        """
        loop = asyncio.get_running_loop()
        if loop.time() >= self._next_request_s:
            if self._request_task is None or self._request_task.done():
                self._request_task = start_own_task(self._request_login())
            await asyncio.wait([self._request_task], timeout=SLOW_S if self._login else FIRST_S)
        if self._login is None:
            raise StorageError(ErrorCode.BROKER_NOT_AVAILABLE, f"The credential_provider {self._problem}.")
        return self._login

    def expire(self) -> None:
        """Make the next call of `login` ask the provider, for example because Redis has rejected the present login."""
        self._next_request_s = 0.0

    async def _request_login(self) -> None:
        """Ask the provider, and keep its login. If it fails or is slow, log that and keep the last login."""
        loop = asyncio.get_running_loop()
        self._listen_for_changes(loop)
        slow_timer = loop.call_later(SLOW_S, self._note_problem, f"has not returned a login for {SLOW_S:g} s")
        try:
            async with asyncio.timeout(HUNG_S):
                result = await self._call_in_thread(self._provider.get_credentials)
                if isinstance(result, NotImplementedError):  # the provider has only the asynchronous method
                    result = await self._provider.get_credentials_async()
            if isinstance(result, BaseException):
                self._note_problem(f"failed with {type(result).__name__}")
            elif login := _parse_login(result):
                self._login = login
                self._next_request_s = loop.time() + KEPT_S
            else:
                self._note_problem(f"returned {type(result).__name__}, but must return a tuple: (user, password)")
        except Exception as error:
            self._note_problem(f"failed with {type(error).__name__}")
        finally:
            slow_timer.cancel()

    async def _call_in_thread(self, call: Callable[[], Any]) -> Any:
        """Run a function that can block forever in a thread of its own, and return its result.

        An exception of the function is returned, not raised, because it may be SystemExit. The thread does not keep the
        process alive. Raises TimeoutError if `THREADS_MAX` earlier calls still hang.
        """
        if not self._free_threads.acquire(blocking=False):
            raise TimeoutError
        future: Future[Any] = Future()
        # A running future cannot be cancelled. So the thread can still set its result after the caller has timed out.
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                result = call()
            except BaseException as error:
                result = error
            self._free_threads.release()
            future.set_result(result)

        threading.Thread(target=run, name="credential_provider", daemon=True).start()
        return await asyncio.wrap_future(future)

    def _note_problem(self, problem: str) -> None:
        """Log and keep a problem of the provider, and schedule the next request after `RETRY_S`."""
        self._problem = problem
        self._next_request_s = asyncio.get_running_loop().time() + RETRY_S
        self._problem_log.add(
            problem,
            logging.WARNING,
            "The credential_provider %s. It is asked again%s.",
            problem,
            ", and the last login stays in use" if self._login else "",
        )

    def _listen_for_changes(self, loop: asyncio.AbstractEventLoop) -> None:
        """Register for the reports of a `StreamingCredentialProvider`. Other providers have none.

        It reports new logins, and errors, from its own thread. Each report expires the login, and sets `changed`.
        """

        def note_change() -> None:
            self.expire()
            self.changed.set()

        def report(_: object) -> None:
            with contextlib.suppress(RuntimeError):  # the event loop has ended
                loop.call_soon_threadsafe(note_change)

        for name in ("on_next", "on_error"):
            register = getattr(self._provider, name, None)
            if register is not None:
                register(report)


def _parse_login(result: Any) -> Login | None:
    """Convert what a provider has returned to a login, or return None if it is none.

    As in redis-py, it is `(user, password)` or `(password,)`, with strings or bytes.
    """
    if not isinstance(result, tuple | list) or len(result) not in (1, 2):
        return None
    user = result[0] if len(result) == 2 else ""
    password = result[-1]
    if isinstance(user, str):
        user = user.encode()
    if isinstance(password, str):
        password = password.encode()
    user = user or b""
    if not isinstance(user, bytes) or not isinstance(password, bytes):
        return None
    return user.decode(), SecretBytes(password)


def _import_provider(name: str) -> Any:
    """Import the function `module:function`, call it, and return the provider. Raises `StorageError`."""
    import pkgutil  # most processes have no provider

    try:
        try:
            pkgutil.resolve_name(name)
        except ImportError:  # the module is not installed, so look for it in the current folder, too
            if os.getcwd() not in sys.path:
                sys.path.append(os.getcwd())
        provider = pkgutil.resolve_name(name)()
        _ = provider.get_credentials  # raises AttributeError if it is no provider
        return provider
    except Exception as error:
        reason = str(error) if isinstance(error, ImportError | AttributeError) else type(error).__name__
        raise StorageError(
            ErrorCode.INVALID_CONFIG,
            f"credential_provider cannot be used: {reason}; fix: name a function that returns a provider, as in"
            " module:function.",
        ) from None
