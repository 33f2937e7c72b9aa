"""OAUTHBEARER: the client sends a signed token of an identity provider (KIP-255, KIP-768, RFC 7628).

A token is a JSON Web Token (RFC 7519). Its signature, issuer, audience and times are always checked; no setting turns a
check off. Only asymmetric algorithms are accepted, and the key always comes from the key set of the settings.
"""

import logging
import re
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit

import jwt

from redbroker.broker.logins.sasl import Exchange, LoginFailed, SaslMechanism
from redbroker.broker.logins.sasl.jwks import RETRY_S, KeySet, KeysUnavailable, ServerUnavailable, download, read_file
from redbroker.security.addresses import is_loopback
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from collections.abc import Callable

    from redbroker.settings.config import Settings


log = logging.getLogger(__name__)

ALGORITHMS = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"]
MESSAGE_BYTES_MAX = 16_384
"""Decoding a token of this size takes 2 ms. Web servers do not accept larger ones, either."""
LIFETIME_S_MAX = 365 * 86_400
"""The client must log in again after this time, even if its token is valid for longer."""

MESSAGE = re.compile(
    rb"n,(?:a=(?P<name>(?:[^,=\x00\x01]|=2C|=3D)*))?,\x01(?P<pairs>(?:[A-Za-z]+=[\x21-\x7E \t\r\n]*\x01)+)\x01"
)
BEARER = re.compile(rb"(?i:bearer) +([\w.-]+)")


class OAuthBearer(SaslMechanism):
    """The mechanism of one worker. It has the issuer's keys. Raises `SettingsError` if a setting is missing."""

    name = "OAUTHBEARER"

    def __init__(self, settings: Settings) -> None:
        for name in ("oauth_jwks_url", "oauth_issuer", "oauth_audience"):
            if not getattr(settings, name):
                raise SettingsError(f"OAUTHBEARER needs the setting {name}, too; without it, no token can be verified.")
        self.settings = settings
        self.keys = KeySet(_choose_key_loader(settings))

    async def start(self) -> None:
        """Load the keys of the token issuer. Raises `SettingsError` if the settings are wrong.

        If the issuer's server is only unavailable, log a warning and let `run` retry. The worker can start anyway,
        because logins with a password need no keys.
        """
        try:
            await self.keys.start()
        except ServerUnavailable as reason:
            log.warning(
                "oauth_jwks_url: the keys for OAUTHBEARER cannot be loaded: %s. Clients cannot log in with tokens yet, "
                "and the worker tries again every %.0f s. fix: start the identity provider, or correct oauth_jwks_url.",
                reason,
                RETRY_S,
            )
        except KeysUnavailable as reason:
            raise SettingsError(f"oauth_jwks_url: the keys for OAUTHBEARER cannot be loaded: {reason}.") from None

    async def run(self) -> None:
        """Load the keys if `start` could not."""
        await self.keys.run()

    def begin(self) -> Exchange:
        """Return a new login."""
        return _TokenExchange(self)

    async def verify(self, token: str) -> tuple[str, float]:
        """Return the name in the token, and the Unix time at which it ends. Raises `LoginFailed` if it is not valid."""
        settings = self.settings
        skew_s = self.settings.oauth_clock_skew_ms / 1_000
        try:
            key_id = jwt.get_unverified_header(token).get("kid")
            key = await self.keys.find(key_id)
            if not self.keys:
                raise LoginFailed("the worker has not been able to load the keys for tokens yet (oauth_jwks_url)")
            if key is None:
                raise LoginFailed("the token is signed with a key that the key set does not have")
            claims = jwt.decode(
                token,
                key,
                algorithms=ALGORITHMS,
                issuer=settings.oauth_issuer,
                audience=settings.oauth_audience,
                leeway=skew_s,
                options={"require": ["exp", "iat", "iss", "aud"], "enforce_minimum_key_length": True},
            )
            expires_s = float(claims["exp"]) + skew_s
        except (jwt.PyJWTError, TypeError, ValueError, ArithmeticError) as reason:
            raise LoginFailed(f"the token is not valid: {str(reason)[:200]}") from None
        name = claims.get(settings.oauth_principal_claim)
        if not isinstance(name, str) or not name:
            raise LoginFailed(f"the token has no text in {settings.oauth_principal_claim!r} (oauth_principal_claim)")
        return name, min(expires_s, time.time() + LIFETIME_S_MAX)


class _TokenExchange(Exchange):
    """One login: a single message with the token."""

    def __init__(self, mechanism: OAuthBearer) -> None:
        self._mechanism = mechanism

    async def respond(self, message: bytes) -> bytes:
        """Verify the token in the message, set the principal, and return an empty response.

        A wrong token raises `LoginFailed` at once. RFC 7628 would first send the client a message with the error, but
        aiokafka mistakes that message for a successful login.
        """
        requested_name, token = parse_message(message)
        name, expires_s = await self._mechanism.verify(token)
        if requested_name not in ("", name):
            raise LoginFailed("the client asks for another name than that of its token")
        self.name = name
        self.principal = f"User:{name}"
        self.expires_s = expires_s
        return b""


def parse_message(message: bytes) -> tuple[str, str]:
    """Return the requested name (often empty) and the token of a client's message.

    SASL extensions (KIP-342) are ignored. Raises `LoginFailed` if the message is malformed or too large.
    """
    match = MESSAGE.fullmatch(message) if len(message) <= MESSAGE_BYTES_MAX else None
    token = _find_token(match["pairs"]) if match else None
    if match is None or token is None:
        raise LoginFailed("the message is not that of OAUTHBEARER (RFC 7628), or is too large")
    try:
        escaped_name = (match["name"] or b"").decode()
    except UnicodeDecodeError:
        raise LoginFailed("the requested name is not valid UTF-8") from None
    # SASL escapes the characters "," and "=" in a name.
    return escaped_name.replace("=2C", ",").replace("=3D", "="), token


def _find_token(pairs: bytes) -> str | None:
    """Return the token in the `key=value` pairs of a message, or None unless there is exactly one `auth=Bearer …`."""
    auth_values = [pair.removeprefix(b"auth=") for pair in pairs.split(b"\x01") if pair.startswith(b"auth=")]
    if len(auth_values) != 1:
        return None
    bearer = BEARER.fullmatch(auth_values[0])
    return bearer[1].decode() if bearer else None


def _choose_key_loader(settings: Settings) -> Callable[[], bytes]:
    """Return the function that reads or downloads the key set at `oauth_jwks_url`.

    Raises `SettingsError` if the URL is invalid, contains a password, or leads to another machine without TLS.
    """
    url = settings.oauth_jwks_url or ""
    try:
        parts = urlsplit(url)
    except ValueError:
        raise SettingsError("oauth_jwks_url is not a valid URL.") from None
    if "@" in parts.netloc:  # a password in the URL could appear in error messages
        raise SettingsError("oauth_jwks_url must not contain a user name or password.")
    if parts.scheme == "file" and not parts.netloc:
        return partial(read_file, Path(unquote(parts.path)))
    if parts.scheme != "https" and not (parts.scheme == "http" and is_loopback(parts.hostname or "")):
        raise SettingsError(
            "oauth_jwks_url must begin with https:// or file:///, or its server must be 127.0.0.1 or localhost."
        )
    return partial(download, url, settings.oauth_tls_ca_file)
