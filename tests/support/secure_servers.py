"""How test clients log in, and what workers and Apache Kafka have in common in the tests of security.

Both have these listeners:

    ssl, mutual                 TLS; `mutual` requires a client certificate
    sasl_plaintext, sasl_ssl    a login with PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER
"""

import json
import ssl
import urllib.request
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.certificates import Authority, Certificate
from tests.support.tokens import Issuer

PASSWORDS = {"admin": "admin-secret", "alice": "alice-secret", "bob": "bob-secret"}
"""The users. `admin` is a super user."""
PROTOCOLS = {"ssl": "ssl", "mutual": "ssl", "sasl_plaintext": "sasl_plaintext", "sasl_ssl": "sasl_ssl"}
"""The listeners and their protocols."""


@dataclass(frozen=True, kw_only=True)
class Login:
    """What a client uses to log in. With `ca` it uses TLS, and with `mechanism` it uses SASL."""

    address: str
    ca: Path | None = None
    certificate: Certificate | None = None
    mechanism: str = ""
    user: str = ""
    password: str = ""
    token_url: str = ""

    @property
    def protocol(self) -> str:
        """The security protocol, in lower case."""
        return ("sasl_" if self.mechanism else "") + ("ssl" if self.ca else "plaintext")

    def token(self) -> str:
        """Get a new token from the identity provider."""
        with urllib.request.urlopen(self.token_url, data=b"") as answer:
            return str(json.load(answer)["access_token"])

    def context(self) -> ssl.SSLContext | None:
        """Return the TLS settings for clients that use Python's ssl."""
        if self.ca is None:
            return None
        context = ssl.create_default_context(cafile=self.ca)
        if self.certificate:
            context.load_cert_chain(self.certificate.cert, self.certificate.key)
        return context


class SecureServers:
    """Running workers, or Apache Kafka. `addresses` has the addresses of each listener."""

    def __init__(self, authority: Authority, issuer: Issuer, addresses: dict[str, str]) -> None:
        self.authority = authority
        self.issuer = issuer
        self.addresses = addresses

    def login(self, listener: str, mechanism: str = "", user: str = "alice", **options: Any) -> Login:
        """Return a login that works, except for what `options` change. Options of tokens begin with `token_`."""
        token = {name.removeprefix("token_"): options.pop(name) for name in list(options) if name.startswith("token_")}
        if mechanism == "OAUTHBEARER":
            options["token_url"] = self.issuer.token_url(user=user, **token)
        elif mechanism:
            options = {"user": user, "password": PASSWORDS.get(user, "unknown"), **options}
        if listener.endswith("ssl") or listener == "mutual":
            options = {"ca": self.authority.ca, **options}
        if listener == "mutual" and "certificate" not in options:
            options["certificate"] = self.authority.issue(user)
        return Login(address=self.addresses[listener], mechanism=mechanism, **options)
