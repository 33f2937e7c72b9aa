"""The public keys that verify the tokens of OAUTHBEARER: a JSON Web Key Set (RFC 7517) from a URL or a file, cached.

The keys are loaded again after an hour, and as soon as a token names an unknown key, but for that reason at most once a
minute. If this fails, the old keys stay in use. If there are none yet, because the server was unavailable when the
worker started, `run` tries again until it has them. Loading runs in a thread and has limits for time and size.
"""

import asyncio
import json
import logging
import ssl
import threading
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import Future
from http.client import HTTPException, InvalidURL
from typing import TYPE_CHECKING, Any
from urllib.error import HTTPError, URLError

from jwt import PyJWK, PyJWTError

from redbroker.base.background import start_own_task
from redbroker.base.backoff import Backoff
from redbroker.settings.pem import create_client_context

if TYPE_CHECKING:
    from pathlib import Path

    from jwt.algorithms import AllowedPublicKeys


log = logging.getLogger(__name__)


BYTES_MAX = 1_048_576
TIMEOUT_S = 5.0
REFRESH_S = 3_600.0
EARLY_REFRESH_S = 60.0
RETRY_S = 10.0
"""How often the worker tries to load the first keys."""
CERTIFICATE_EXPIRED = 10
"""X509_V_ERR_CERT_HAS_EXPIRED of OpenSSL."""

PUBLIC_FIELDS = {"RSA": ("kty", "n", "e"), "EC": ("kty", "crv", "x", "y"), "OKP": ("kty", "crv", "x")}
"""The public parts of the asymmetric key types. Secret keys (type "oct") are not accepted."""


class KeysUnavailable(Exception):
    """The key set cannot be loaded. The message has the reason."""


class ServerUnavailable(KeysUnavailable):
    """The server of the key set cannot be reached, or has a fault. The settings may be correct."""


class KeySet:
    """The keys of the token issuer, by key id. `load` returns the JSON text; it runs in a thread and may block."""

    def __init__(self, load: Callable[[], bytes], clock: Callable[[], float] = time.monotonic) -> None:
        self._load = load
        self._clock = clock
        self._keys: dict[str | None, AllowedPublicKeys] = {}
        self._refresh_at_s = 0.0
        self._early_refresh_at_s = 0.0
        self._loading: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Load the keys for the first time. Raises `KeysUnavailable`."""
        self._keys = await self._load_keys()
        self._refresh_at_s = self._clock() + REFRESH_S

    async def run(self) -> None:
        """Load the keys if `start` could not. Return as soon as there are some."""
        backoff = Backoff(RETRY_S)
        while not self._keys:
            await backoff.sleep()
            await self._refresh()

    def __bool__(self) -> bool:
        """Return True if there are keys."""
        return bool(self._keys)

    async def find(self, key_id: str | None) -> AllowedPublicKeys | None:
        """Return the key with this id, or None. For a token without a key id, return the key if there is exactly one.

        The keys are first loaded again if they are old. An unknown id also causes a reload, because the issuer may have
        a new key. But such an early reload happens at most once a minute, since any client can send unknown ids.
        """
        now_s = self._clock()
        is_unknown = key_id is not None and key_id not in self._keys
        refreshes_early = is_unknown and now_s >= self._early_refresh_at_s
        if refreshes_early:
            self._early_refresh_at_s = now_s + EARLY_REFRESH_S
        may_arrive_soon = is_unknown and self._loading is not None
        if refreshes_early or may_arrive_soon or now_s >= self._refresh_at_s:
            await self._refresh()
        if key_id is None and len(self._keys) == 1:
            return next(iter(self._keys.values()))
        return self._keys.get(key_id)

    async def _refresh(self) -> None:
        """Reload the keys, or join a reload that is running. Wait for it at most `TIMEOUT_S`."""
        if self._loading is None:
            self._refresh_at_s = self._clock() + EARLY_REFRESH_S  # for a retry; a success sets a later time
            self._loading = start_own_task(self._replace_keys())
        await asyncio.wait([self._loading], timeout=TIMEOUT_S)

    async def _replace_keys(self) -> None:
        """Load the keys and use them. If that fails, log a warning and keep the old ones."""
        is_first_load = not self._keys
        try:
            self._keys = await self._load_keys()
            self._refresh_at_s = self._clock() + REFRESH_S
            if is_first_load:
                log.info("The keys for OAUTHBEARER are loaded. Clients can log in with tokens.")
        except KeysUnavailable as reason:
            effect = "Tokens are still rejected" if is_first_load else "The old ones stay in use"
            log.warning("The keys for OAUTHBEARER cannot be loaded: %s. %s.", reason, effect)
        finally:
            self._loading = None

    async def _load_keys(self) -> dict[str | None, AllowedPublicKeys]:
        """Return the keys, which a thread loads and parses. Raises `KeysUnavailable`, also after a timeout."""
        try:
            async with asyncio.timeout(2 * TIMEOUT_S):  # `download` has a limit for each step, but not for all
                return await run_in_daemon_thread(lambda: parse_key_set(self._load()))
        except TimeoutError as error:
            raise ServerUnavailable(explain_error(error)) from None
        except (OSError, HTTPException, ValueError) as error:
            raise KeysUnavailable(explain_error(error)) from None


def explain_error(error: Exception) -> str:
    """Return why the keys cannot be loaded, without the URL."""
    if isinstance(error, InvalidURL):  # its message repeats the wrong part
        return "oauth_jwks_url is not a valid URL"
    reason = error.reason if type(error) is URLError else error
    if isinstance(reason, ssl.SSLCertVerificationError):
        return f"{reason.verify_message}; fix: set oauth_tls_ca_file to the CA certificates of the server"
    return getattr(reason, "strerror", None) or str(reason) or "it took too long"


def is_fault_of_server(error: Exception) -> bool:
    """Return True if a request failed although the settings may be correct: the server is down, busy or broken."""
    if isinstance(error, HTTPError):
        return error.code >= 500 or error.code in (408, 429)
    reason = error.reason if isinstance(error, URLError) else error
    if isinstance(reason, ssl.SSLCertVerificationError):
        return reason.verify_code == CERTIFICATE_EXPIRED
    return isinstance(reason, OSError)


async def run_in_daemon_thread[T](work: Callable[[], T]) -> T:
    """Run `work` in a new daemon thread, and return its result.

    Unlike a thread of `asyncio.to_thread`, a daemon thread does not delay the exit of a worker that is stopped.
    """
    result: Future[T] = Future()

    def run() -> None:
        result.set_running_or_notify_cancel()
        try:
            result.set_result(work())
        except Exception as error:
            result.set_exception(error)

    threading.Thread(target=run, name="load JWKS", daemon=True).start()
    return await asyncio.wrap_future(result)


def parse_key_set(content: bytes) -> dict[str | None, AllowedPublicKeys]:
    """Return the keys for signatures by key id. Raises `ValueError` if there is none. Unknown types are skipped."""
    try:
        members = list(json.loads(content)["keys"])
    except ValueError, LookupError, TypeError, RecursionError:
        raise ValueError("it is not a JSON Web Key Set") from None
    keys: dict[str | None, AllowedPublicKeys] = {}
    for member in members:
        try:
            key_id = member.get("kid")
            use = member.get("use", "sig")
            public_jwk = PyJWK({name: member[name] for name in PUBLIC_FIELDS[member["kty"]]})
        except PyJWTError, LookupError, TypeError, AttributeError:
            continue  # for example a secret key, or another curve
        if use == "sig" and isinstance(key_id, str | None):
            keys.setdefault(key_id, public_jwk.key)
    if not keys:
        raise ValueError("it has no RSA, EC or Ed25519 key for signatures")
    return keys


def read_file(path: Path) -> bytes:
    """Return the content of a key set file. Raises `OSError` or `ValueError`."""
    with path.open("rb") as file:
        return _check_size(file.read(BYTES_MAX + 1))


def download(url: str, ca_file: Path | None) -> bytes:
    """Return the body of a response to GET. Redirects are errors.

    Raises `ServerUnavailable`, or for wrong settings `OSError`, `HTTPException` or `ValueError`.
    """
    tls = urllib.request.HTTPSHandler(context=create_client_context("oauth_tls_ca_file", ca_file))
    handlers = [tls, _NoRedirects()]
    if url.startswith("http:"):  # plain HTTP is only allowed to this machine, so ignore any configured proxy
        handlers.append(urllib.request.ProxyHandler({}))
    opener = urllib.request.build_opener(*handlers)
    deadline_s = time.monotonic() + TIMEOUT_S
    request = urllib.request.Request(url, headers={"Accept": "application/json"})
    received = b""
    try:
        with opener.open(request, timeout=TIMEOUT_S) as body:
            while chunk := body.read1(65_536):
                received += chunk
                if time.monotonic() > deadline_s:
                    raise TimeoutError(f"the response took more than {TIMEOUT_S:.0f} s")
                if len(received) > BYTES_MAX:
                    break
    except OSError as error:
        if is_fault_of_server(error):
            raise ServerUnavailable(explain_error(error)) from None
        raise
    return _check_size(received)


def _check_size(content: bytes) -> bytes:
    """Return the content, or raise ValueError if it has more than `BYTES_MAX`."""
    if len(content) > BYTES_MAX:
        raise ValueError(f"it has more than {BYTES_MAX:,} bytes")
    return content


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """Makes each redirect an error, because it could lead to a server without TLS."""

    def redirect_request(self, *_: Any) -> None:
        return None
