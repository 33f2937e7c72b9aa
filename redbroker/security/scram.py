"""SCRAM-SHA-256 and SCRAM-SHA-512: a login that does not send the password (RFC 5802, RFC 7677).

    client  n,,n=alice,r=<client nonce>
    server  r=<client nonce><server nonce>,s=<salt>,i=<iterations>
    client  c=biws,r=<client nonce><server nonce>,p=<proof>
    server  v=<signature>

The server stores two keys that are derived from the password. With them it can check a proof, but not create one.

* An unknown user receives a salt as well, always the same, and fails in the second step like a wrong password.
* As in Kafka, passwords and names are not normalised (SASLprep), and channel binding is not offered.
"""

from __future__ import annotations

import enum
import hashlib
import hmac
import math
import re
import secrets
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from typing import NamedTuple

ITERATIONS_MIN = 4_096
ITERATIONS_MAX = 16_384
"""Kafka's limits. The client does this work at every login, and with PLAIN the server."""
ITERATIONS_NEW = ITERATIONS_MAX
"""For new passwords. Compared with the least, a login takes clients 10 to 50 ms longer, and guesses at stolen hashes
cost four times as much."""
SALT_BYTES = 32
ALPHABET = b"0123456789abcdefghijklmnopqrstuvwxyz"
MESSAGE_BYTES_MAX = 8_192

NONCE = r"[!-+\--~]+"
VALUE = r"[^,\0]+"
EXTENSIONS = rf"(?:,[A-Za-z]+={VALUE})*"
BASE64 = r"[A-Za-z0-9+/]+={0,2}"
CLIENT_FIRST = re.compile(
    rf"(?P<header>[ny],(?:a=(?P<authzid>{VALUE}))?,)"
    rf"(?P<bare>n=(?P<name>{VALUE}),r=(?P<nonce>{NONCE})(?P<extensions>{EXTENSIONS}))"
)
CLIENT_FINAL = re.compile(
    rf"(?P<unsigned>c=(?P<header>{BASE64}),r=(?P<nonce>{NONCE}){EXTENSIONS}),p=(?P<proof>{BASE64})"
)


class Mechanism(enum.IntEnum):
    """The SCRAM mechanisms, with their numbers in Kafka's protocol (KIP-554)."""

    SCRAM_SHA_256 = 1
    SCRAM_SHA_512 = 2

    @property
    def sasl_name(self) -> str:
        """For example "SCRAM-SHA-256"."""
        return self.name.replace("_", "-")

    @property
    def hash_name(self) -> str:
        """The name of the hash in `hashlib`."""
        return self.name.removeprefix("SCRAM_").replace("_", "").lower()

    @property
    def key_bytes(self) -> int:
        """The length of the keys and of the salted password."""
        return hashlib.new(self.hash_name).digest_size


class ScramCredential(NamedTuple):
    """What the server stores of a password. `repr` hides the keys, because the client trusts who has `server_key`."""

    salt: bytes
    iterations: int
    stored_key: bytes
    server_key: bytes

    def pack(self) -> str:
        """Return the credential as text, for Redis."""
        keys = (self.salt, self.stored_key, self.server_key)
        return ",".join([str(self.iterations), *(b64encode(key).decode() for key in keys)])

    @classmethod
    def unpack(cls, packed: bytes) -> ScramCredential:
        """Return the credential that `pack` has packed. Raise ValueError for anything else.

        A later version may have appended a condition, so a longer text must not be accepted.
        """
        iterations, *keys = packed.split(b",")
        salt, stored_key, server_key = (b64decode(key, validate=True) for key in keys)
        return cls(salt, int(iterations), stored_key, server_key)

    def __repr__(self) -> str:
        return f"ScramCredential(iterations={self.iterations})"


class ScramError(Exception):
    """The login has failed. The message is for the log of the worker, not for the client."""


def derive(
    mechanism: Mechanism, password: str, iterations: int = ITERATIONS_MIN, salt: bytes | None = None
) -> ScramCredential:
    """Return the credential of a password. This takes some ms. Without `salt`, a random one is used."""
    salt = secrets.token_bytes(SALT_BYTES) if salt is None else salt
    salted = hashlib.pbkdf2_hmac(mechanism.hash_name, password.encode(), salt, iterations)
    return from_salted_password(mechanism, salted, iterations, salt)


def from_salted_password(mechanism: Mechanism, salted: bytes, iterations: int, salt: bytes) -> ScramCredential:
    """Return the credential of a password that a client has salted and hashed (KIP-554)."""
    hash_name = mechanism.hash_name
    client_key = hmac.digest(salted, b"Client Key", hash_name)
    stored_key = hashlib.new(hash_name, client_key).digest()
    return ScramCredential(salt, iterations, stored_key, hmac.digest(salted, b"Server Key", hash_name))


def matches(mechanism: Mechanism, credential: ScramCredential, password: str) -> bool:
    """Return True if this is the password of the credential. This takes some ms."""
    derived = derive(mechanism, password, credential.iterations, credential.salt)
    return hmac.compare_digest(derived.stored_key, credential.stored_key)


class Form(NamedTuple):
    """What clients can find out about a credential without its password: how long a check takes, and the salt's kind.

    Apache Kafka's tools create salts that are `text`: 24 to 26 letters and digits.
    """

    mechanism: Mechanism
    iterations: int = ITERATIONS_MIN
    salt_bytes: int = SALT_BYTES
    text: bool = False

    @classmethod
    def of(cls, mechanism: Mechanism, credential: ScramCredential) -> Form:
        """Return the form of a credential."""
        return cls(mechanism, credential.iterations, len(credential.salt), credential.salt.isalnum())


def likely_form(forms: Mapping[Form, int], secret: bytes, name: str) -> Form:
    """Return the form that a user has who does not exist. `forms` contains how many users have each form.

    So an unknown user looks like any other. It keeps its form for as long as possible when the numbers change
    (rendezvous hashing).
    """

    def rank(form: Form) -> float:
        digest = hmac.digest(secret, f"form:{tuple(form)}:{name}".encode(), "sha256")
        return math.log((int.from_bytes(digest[:6], "big") + 1) / (1 << 48)) / forms[form]

    return max(forms, key=rank)


def decoy(form: Form, secret: bytes, name: str) -> ScramCredential:
    """Return the credential of a user that does not exist. No password matches it.

    It depends only on its arguments. So an unknown user has the same salt at each login and at each worker, like a
    known one.
    """
    user = f"{form.mechanism.value}:{name}".encode()
    salt, stored_key = (hmac.digest(secret, purpose + user, "sha512") for purpose in (b"salt:", b"key:"))
    if form.text:
        salt = bytes(ALPHABET[byte % len(ALPHABET)] for byte in salt)
    key = stored_key[: form.mechanism.key_bytes]
    return ScramCredential(salt[: form.salt_bytes], form.iterations, key, key)


class ScramServer:
    """The server's side of one login: `first`, then `final`. Each may be called once.

    `find` returns the credential of a user, or None. `secret` is the same in all workers. `forms` are those of the
    existing users. `name` is the user's name as soon as `first` has returned; only after `final` has returned, the user
    is logged in.
    """

    def __init__(
        self,
        mechanism: Mechanism,
        find: Callable[[str], ScramCredential | None],
        secret: bytes,
        server_nonce: str | None = None,
        forms: Mapping[Form, int] | None = None,
    ) -> None:
        self.name = ""
        self._mechanism = mechanism
        self._find = find
        self._secret = secret
        self._forms = forms or {Form(mechanism): 1}
        self._server_nonce = server_nonce or secrets.token_urlsafe(24)
        self._credential: ScramCredential | None = None
        self._known = False
        self._header = ""
        self._signed = ""
        self._nonces: tuple[str, ...] = ()

    def first(self, message: bytes) -> bytes:
        """Return the response to the first message. Raise `ScramError` if it is malformed."""
        found = _parse(CLIENT_FIRST, message, "first")
        self.name = sasl_name(found["name"])
        if found["authzid"] and sasl_name(found["authzid"]) != self.name:
            raise ScramError("the client requests the permissions of another user")
        if re.search(r"(?i),tokenauth=true(,|$)", found["extensions"]):
            raise ScramError("the client uses a delegation token, which RedBroker does not have")
        form = likely_form(self._forms, self._secret, self.name)
        known = self._find(self.name)
        unknown = decoy(form, self._secret, self.name)
        self._known = known is not None
        self._credential = credential = known or unknown
        nonce = found["nonce"] + self._server_nonce
        self._nonces = nonce, found["nonce"] + nonce  # librdkafka before 2.6.1 repeats its part
        self._header = b64encode(found["header"].encode()).decode()
        response = f"r={nonce},s={b64encode(credential.salt).decode()},i={credential.iterations}"
        self._signed = f"{found['bare']},{response},"
        return response.encode()

    def final(self, message: bytes) -> bytes:
        """Return the response to the second message. Raise `ScramError` if the user has not proved the password."""
        credential = self._credential
        self._credential = None
        if credential is None:
            raise ScramError("the second message came first, or twice")
        found = _parse(CLIENT_FINAL, message, "second")
        if found["header"] != self._header:
            raise ScramError("the client requires channel binding, or its messages do not belong together")
        if found["nonce"] not in self._nonces:
            raise ScramError("the nonce of the second message is wrong")
        hash_name = self._mechanism.hash_name
        signed = (self._signed + found["unsigned"]).encode()
        signature = hmac.digest(credential.stored_key, signed, hash_name)
        try:
            proof = b64decode(found["proof"], validate=True)
        except ValueError:
            proof = b""
        if len(proof) != len(signature):
            raise ScramError("the proof is malformed")
        client_key = bytes(a ^ b for a, b in zip(proof, signature, strict=True))
        proved = hmac.compare_digest(hashlib.new(hash_name, client_key).digest(), credential.stored_key)
        if not self._known:
            raise ScramError("there is no such user, or it has no password for this mechanism in this version")
        if not proved:
            raise ScramError("the password is wrong")
        return b"v=" + b64encode(hmac.digest(credential.server_key, signed, hash_name))


def sasl_name(escaped: str) -> str:
    """Return a name without its escapes: `=2C` is a comma, `=3D` an equals sign. Raise `ScramError` for others."""
    if re.search("=(?!2C|3D)", escaped):
        raise ScramError("the user name has a wrong escape")
    return escaped.replace("=2C", ",").replace("=3D", "=")


def _parse(pattern: re.Pattern[str], message: bytes, which: str) -> re.Match[str]:
    """Return the fields of a message. The text is checked as received: encoded again, it has the same bytes."""
    if len(message) <= MESSAGE_BYTES_MAX:
        try:
            found = pattern.fullmatch(bytes(message).decode())
        except UnicodeDecodeError:
            found = None
        if found:
            return found
    raise ScramError(f"the {which} message is malformed")
