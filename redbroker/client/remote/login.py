"""The client's side of a login: SCRAM, PLAIN and OAUTHBEARER. `security/scram.py` shows the messages of SCRAM."""

import hashlib
import hmac
import re
import secrets
from base64 import b64decode, b64encode
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.secret import Secret, SecretBytes, hide_password
from redbroker.security.scram import ITERATIONS_MAX, ITERATIONS_MIN, Mechanism, from_salted_password

if TYPE_CHECKING:
    from redbroker.client.remote.channel import Channel

SERVER_FIRST = re.compile(rb"r=([^,]+),s=((?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}[A-Za-z0-9+/=]=)?),i=([0-9]{1,9})")
_salt_password = lru_cache(4)(hashlib.pbkdf2_hmac)  # it takes milliseconds, and a process has many connections


async def log_in(channel: Channel, mechanism: str, user: str, password: Secret) -> int:
    """Log in, and return for how many ms this is valid; 0 means always. The `password` of OAUTHBEARER is a token."""
    handshake = await channel.ask("sasl_handshake", mechanism=mechanism)
    if handshake.error_code == ErrorCode.UNSUPPORTED_SASL_MECHANISM and handshake.mechanisms:
        raise _make_login_error(
            f"The listener does not offer {mechanism}; fix: --mechanism {' or '.join(handshake.mechanisms)}"
        )
    if handshake.error_code:
        raise _make_login_error("The listener has no login; fix: use the port of one that has, or remove the user")
    if mechanism == "PLAIN":
        response = await _send(channel, f"\0{user}\0{password}".encode(), secret=password)
    elif mechanism == "OAUTHBEARER":
        response = await _send(channel, f"n,,\x01auth=Bearer {password}\x01\x01".encode(), secret=password)
        if response.auth_bytes:
            # The token is rejected. The client must confirm that with this byte (RFC 7628), and then gets the reason.
            await _send(channel, b"\x01", secret=password)
            raise _make_login_error("The token is rejected.")
    else:
        response = await _log_in_with_scram(channel, Mechanism[mechanism.replace("-", "_")], user, password)
    return int(response.session_lifetime_ms)


async def _log_in_with_scram(channel: Channel, mechanism: Mechanism, user: str, password: Secret) -> Any:
    """Log in with SCRAM: prove the password, and check that the server knows it, too. Return the last response."""
    nonce = secrets.token_hex(16).encode()
    hash_name = mechanism.hash_name
    escaped_user = user.replace("=", "=3D").replace(",", "=2C")
    client_first = b"n=%b,r=%b" % (escaped_user.encode(), nonce)
    response = await _send(channel, b"n,," + client_first)
    server_first = bytes(response.auth_bytes)
    match = SERVER_FIRST.match(server_first)  # its groups are the nonce, the salt and the number of iterations
    if not match or not match[1].startswith(nonce) or not ITERATIONS_MIN <= int(match[3]) <= ITERATIONS_MAX:
        raise _make_login_error("The server does not follow the rules of SCRAM.")
    server_nonce = match[1]
    salt = b64decode(match[2])
    iterations = int(match[3])

    salted_password = SecretBytes(_salt_password(hash_name, password.encode(), salt, iterations))
    credential = from_salted_password(mechanism, salted_password, iterations, salt)
    client_final = b"c=biws,r=" + server_nonce  # biws is "n,," in Base64: no channel binding
    auth_message = b",".join((client_first, server_first, client_final))
    client_key = SecretBytes(hmac.digest(salted_password, b"Client Key", hash_name))
    client_signature = hmac.digest(credential.stored_key, auth_message, hash_name)
    proof = bytes(
        key_byte ^ signature_byte for key_byte, signature_byte in zip(client_key, client_signature, strict=True)
    )
    response = await _send(channel, b"%b,p=%b" % (client_final, b64encode(proof)))

    server_signature = hmac.digest(credential.server_key, auth_message, hash_name)
    if not hmac.compare_digest(bytes(response.auth_bytes), b"v=" + b64encode(server_signature)):
        raise _make_login_error("The server does not know the password, so it is not the one that it claims to be.")
    return response


async def _send(channel: Channel, message: bytes, secret: str = "") -> Any:
    """Send one SASL message, and return the response.

    Raises SASL_AUTHENTICATION_FAILED with the broker's error, but without `secret`, which the broker may repeat.
    """
    message = SecretBytes(message)
    response = await channel.ask("sasl_authenticate", auth_bytes=message)
    if response.error_code:
        raise _make_login_error(hide_password(response.error_message or "", secret))
    return response


def _make_login_error(message: str) -> KafkaError:
    return KafkaError(ErrorCode.SASL_AUTHENTICATION_FAILED, message)
