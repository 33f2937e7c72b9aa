"""SCRAM-SHA-256 and SCRAM-SHA-512: a login that does not send the password (RFC 5802, RFC 7677).

    client  n,,n=alice,r=<client nonce>
    server  r=<client nonce><server nonce>,s=<salt>,i=<iterations>
    client  c=biws,r=<client nonce><server nonce>,p=<proof>
    server  v=<signature>

The server stores two keys that are derived from the password. With them it can check a proof, but not create one.

* An unknown user receives a salt as well, always the same, and fails in the second step like a wrong password.
* As in Kafka, passwords and names are not normalised (SASLprep), and channel binding is not offered.
"""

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
SALT_ALPHABET = b"0123456789abcdefghijklmnopqrstuvwxyz"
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
        """The name in SASL, for example "SCRAM-SHA-256"."""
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
    """What the server stores of a password.

    `repr` hides the keys, because anyone who has `server_key` can pose as the server to this user's clients.
    """

    salt: bytes
    iterations: int
    stored_key: bytes
    server_key: bytes

    def pack(self) -> str:
        """Return the credential as a string for Redis: the iterations, then the salt and both keys in base64."""
        encoded = [b64encode(value).decode() for value in (self.salt, self.stored_key, self.server_key)]
        return ",".join([str(self.iterations), *encoded])

    @classmethod
    def unpack(cls, packed: bytes) -> ScramCredential:
        """Return the credential that `pack` has packed. Raise ValueError for anything else.

        A string with more than four fields is rejected, too. A later version may have appended a field that restricts
        the login, and this version must not ignore such a restriction.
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
    if salt is None:
        salt = secrets.token_bytes(SALT_BYTES)
    salted_password = hashlib.pbkdf2_hmac(mechanism.hash_name, password.encode(), salt, iterations)
    return from_salted_password(mechanism, salted_password, iterations, salt)


def from_salted_password(mechanism: Mechanism, salted_password: bytes, iterations: int, salt: bytes) -> ScramCredential:
    """Return the credential of a password that a client has salted and hashed (KIP-554)."""
    hash_name = mechanism.hash_name
    client_key = hmac.digest(salted_password, b"Client Key", hash_name)
    stored_key = hashlib.new(hash_name, client_key).digest()
    server_key = hmac.digest(salted_password, b"Server Key", hash_name)
    return ScramCredential(salt, iterations, stored_key, server_key)


def password_matches(mechanism: Mechanism, credential: ScramCredential, password: str) -> bool:
    """Return True if this is the password of the credential. This takes some ms."""
    derived = derive(mechanism, password, credential.iterations, credential.salt)
    return hmac.compare_digest(derived.stored_key, credential.stored_key)


class CredentialForm(NamedTuple):
    """What clients can find out about a credential without its password: mechanism, iterations, and kind of salt.

    A user that does not exist gets a decoy credential of the same form as existing users, so that clients cannot find
    out which users exist.
    """

    mechanism: Mechanism
    iterations: int = ITERATIONS_MIN
    salt_bytes: int = SALT_BYTES
    has_alphanumeric_salt: bool = False
    """Apache Kafka's tools create salts of 24 to 26 letters and digits."""

    @classmethod
    def from_credential(cls, mechanism: Mechanism, credential: ScramCredential) -> CredentialForm:
        """Return the form of a credential."""
        return cls(mechanism, credential.iterations, len(credential.salt), credential.salt.isalnum())


def choose_decoy_form(user_counts: Mapping[CredentialForm, int], secret: bytes, name: str) -> CredentialForm:
    """Choose the form (mechanism, iterations, and kind of salt) of the decoy credential for the unknown user `name`.

    `user_counts` says how many existing users have each form. The more users have a form, the more unknown names get
    it, so an unknown user looks like any other. The choice uses weighted rendezvous hashing: each form gets a score
    from a hash and its count, and the highest wins. So a name keeps its form for as long as possible when the counts
    change.
    """

    def compute_score(form: CredentialForm) -> float:
        digest = hmac.digest(secret, f"form:{tuple(form)}:{name}".encode(), "sha256")
        random_48_bits = int.from_bytes(digest[:6], "big")
        random_fraction = (random_48_bits + 1) / (1 << 48)  # above 0, up to 1
        return math.log(random_fraction) / user_counts[form]

    return max(user_counts, key=compute_score)


def make_decoy(form: CredentialForm, secret: bytes, name: str) -> ScramCredential:
    """Return a credential for a user that does not exist. No password matches it.

    It depends only on its arguments. So an unknown user has the same salt at each login and at each worker, like a
    known one.
    """
    user = f"{form.mechanism.value}:{name}".encode()
    salt = hmac.digest(secret, b"salt:" + user, "sha512")
    if form.has_alphanumeric_salt:
        salt = bytes(SALT_ALPHABET[byte % len(SALT_ALPHABET)] for byte in salt)
    key = hmac.digest(secret, b"key:" + user, "sha512")[: form.mechanism.key_bytes]
    return ScramCredential(salt[: form.salt_bytes], form.iterations, stored_key=key, server_key=key)


class ScramServer:
    """The server's side of one login: `respond_to_first`, then `respond_to_final`. Each may be called once.

    `find_credential` returns the credential of a user, or None. An unknown user gets a decoy credential, so that
    clients cannot find out which users exist. The decoy is derived from `secret`, which is the same in all workers. It
    imitates real credentials: `forms` says how many users have which iterations and kind of salt.

    `name` is the user's name after the first step, but the user is logged in only after the second.
    """

    def __init__(
        self,
        mechanism: Mechanism,
        find_credential: Callable[[str], ScramCredential | None],
        secret: bytes,
        server_nonce: str | None = None,
        forms: Mapping[CredentialForm, int] | None = None,
    ) -> None:
        self.name = ""
        self._mechanism = mechanism
        self._find_credential = find_credential
        self._secret = secret
        self._forms = forms or {CredentialForm(mechanism): 1}
        self._server_nonce = server_nonce or secrets.token_urlsafe(24)
        self._credential: ScramCredential | None = None
        self._user_exists = False
        self._expected_header = ""
        self._auth_message_start = ""
        self._valid_nonces: tuple[str, ...] = ()

    def respond_to_first(self, message: bytes) -> bytes:
        """Read the client's first message, set `name`, and return the response: nonce, salt and iterations.

        An unknown user gets the salt and iterations of a made-up credential (a decoy), and fails only in the second
        step. Raise `ScramError` if the message is malformed, or asks for another user's permissions or for a
        delegation token.
        """
        fields = _parse_message(CLIENT_FIRST, message, ordinal="first")
        self.name = unescape_name(fields["name"])
        if fields["authzid"] and unescape_name(fields["authzid"]) != self.name:
            raise ScramError("the client requests the permissions of another user")
        if re.search(r"(?i),tokenauth=true(,|$)", fields["extensions"]):
            raise ScramError("the client uses a delegation token, which RedBroker does not have")

        # The decoy is made for every user, so that the time of the response does not show who exists.
        form = choose_decoy_form(self._forms, self._secret, self.name)
        real_credential = self._find_credential(self.name)
        decoy = make_decoy(form, self._secret, self.name)
        credential = real_credential or decoy
        self._user_exists = real_credential is not None
        self._credential = credential

        client_nonce = fields["nonce"]
        nonce = client_nonce + self._server_nonce
        self._valid_nonces = nonce, client_nonce + nonce  # librdkafka before 2.6.1 repeats its part
        self._expected_header = b64encode(fields["header"].encode()).decode()
        response = f"r={nonce},s={b64encode(credential.salt).decode()},i={credential.iterations}"
        self._auth_message_start = f"{fields['bare']},{response},"
        return response.encode()

    def respond_to_final(self, message: bytes) -> bytes:
        """Check the proof in the client's second message, and return the server's signature.

        Raise `ScramError` if the user has not proved the password.
        """
        credential = self._credential
        self._credential = None  # so that a client has only one attempt
        if credential is None:
            raise ScramError("the second message came first, or twice")
        fields = _parse_message(CLIENT_FINAL, message, ordinal="second")
        if fields["header"] != self._expected_header:
            raise ScramError("the client requires channel binding, or its messages do not belong together")
        if fields["nonce"] not in self._valid_nonces:
            raise ScramError("the nonce of the second message is wrong")
        hash_name = self._mechanism.hash_name
        auth_message = (self._auth_message_start + fields["unsigned"]).encode()
        client_signature = hmac.digest(credential.stored_key, auth_message, hash_name)
        try:
            proof = b64decode(fields["proof"], validate=True)
        except ValueError:
            proof = b""  # fails the following check
        if len(proof) != len(client_signature):
            raise ScramError("the proof is malformed")
        # RFC 5802: the proof is the client key XOR the client signature, and the stored key is the client key's hash.
        client_key = bytes(a ^ b for a, b in zip(proof, client_signature, strict=True))
        is_proved = hmac.compare_digest(hashlib.new(hash_name, client_key).digest(), credential.stored_key)
        if not self._user_exists:
            raise ScramError("there is no such user, or it has no password for this mechanism in this version")
        if not is_proved:
            raise ScramError("the password is wrong")
        return b"v=" + b64encode(hmac.digest(credential.server_key, auth_message, hash_name))


def unescape_name(escaped: str) -> str:
    """Return a user name without its escapes: `=2C` is a comma, `=3D` an equals sign. Raise `ScramError` for others."""
    if re.search("=(?!2C|3D)", escaped):
        raise ScramError("the user name has a wrong escape")
    return escaped.replace("=2C", ",").replace("=3D", "=")


def _parse_message(pattern: re.Pattern[str], message: bytes, ordinal: str) -> re.Match[str]:
    """Return the fields of a message, or raise `ScramError`. `ordinal` is "first" or "second", for the error.

    The bytes are decoded strictly, and nothing is normalised. So encoding a field again gives exactly the bytes that
    the client has sent, which the signatures of the login cover.
    """
    if len(message) <= MESSAGE_BYTES_MAX:
        try:
            fields = pattern.fullmatch(bytes(message).decode())
        except UnicodeDecodeError:
            fields = None
        if fields:
            return fields
    raise ScramError(f"the {ordinal} message is malformed")
