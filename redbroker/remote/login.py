"""The client's side of a login: SCRAM, PLAIN and OAUTHBEARER. `security/scram.py` shows the messages of SCRAM."""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from base64 import b64decode, b64encode
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.security.scram import ITERATIONS_MAX, ITERATIONS_MIN, Mechanism, from_salted_password

if TYPE_CHECKING:
    from redbroker.remote.channel import Channel

SERVER_FIRST = re.compile(rb"r=([^,]+),s=((?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}[A-Za-z0-9+/=]=)?),i=([0-9]{1,9})")
_salted = lru_cache(4)(hashlib.pbkdf2_hmac)  # it takes milliseconds, and a process has many connections


async def log_in(channel: Channel, mechanism: str, user: str, password: str) -> int:
    """Log in, and return for how many ms this is valid; 0 means always. The `password` of OAUTHBEARER is a token."""
    offer = await channel.ask("sasl_handshake", mechanism=mechanism)
    if offer.error_code == ErrorCode.UNSUPPORTED_SASL_MECHANISM and offer.mechanisms:
        raise _failed(f"The listener does not offer {mechanism}; fix: --mechanism {' or '.join(offer.mechanisms)}")
    if offer.error_code:
        raise _failed("The listener has no login; fix: use the port of one that has, or remove the user")
    if mechanism == "PLAIN":
        last = await _send(channel, f"\0{user}\0{password}".encode())
    elif mechanism == "OAUTHBEARER":
        last = await _send(channel, f"n,,\x01auth=Bearer {password}\x01\x01".encode())
        if last.auth_bytes:  # the token is rejected; the reason follows
            await _send(channel, b"\x01")
            raise _failed("The token is rejected.")
    else:
        last = await _scram(channel, Mechanism[mechanism.replace("-", "_")], user, password)
    return int(last.session_lifetime_ms)


async def _scram(channel: Channel, mechanism: Mechanism, user: str, password: str) -> Any:
    """Prove the password, and check that the server knows it, too."""
    nonce = secrets.token_hex(16).encode()
    hash_name = mechanism.hash_name
    first = b"n=%b,r=%b" % (user.replace("=", "=3D").replace(",", "=2C").encode(), nonce)
    challenge = bytes((await _send(channel, b"n,," + first)).auth_bytes)
    found = SERVER_FIRST.match(challenge)
    if not found or not found[1].startswith(nonce) or not ITERATIONS_MIN <= int(found[3]) <= ITERATIONS_MAX:
        raise _failed("The server does not follow the rules of SCRAM.")
    salt = b64decode(found[2])
    iterations = int(found[3])
    salted = _salted(hash_name, password.encode(), salt, iterations)
    credential = from_salted_password(mechanism, salted, iterations, salt)
    final = b"c=biws,r=" + found[1]
    signed = b",".join((first, challenge, final))
    key = hmac.digest(salted, b"Client Key", hash_name)
    signature = hmac.digest(credential.stored_key, signed, hash_name)
    proof = bytes(left ^ permission for left, permission in zip(key, signature, strict=True))
    last = await _send(channel, b"%b,p=%b" % (final, b64encode(proof)))
    expected = b"v=" + b64encode(hmac.digest(credential.server_key, signed, hash_name))
    if not hmac.compare_digest(bytes(last.auth_bytes), expected):
        raise _failed("The server does not know the password, so it is not the one that it claims to be.")
    return last


async def _send(channel: Channel, message: bytes) -> Any:
    response = await channel.ask("sasl_authenticate", auth_bytes=message)
    if response.error_code:
        raise _failed(response.error_message or "")
    return response


def _failed(message: str) -> KafkaError:
    return KafkaError(ErrorCode.SASL_AUTHENTICATION_FAILED, message)
