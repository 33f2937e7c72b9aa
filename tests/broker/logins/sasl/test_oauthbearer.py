"""OAUTHBEARER accepts the tokens of its issuer, and nothing else."""

import asyncio
import base64
import contextlib
import json
import ssl
import time
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from hypothesis import given
from hypothesis import strategies as st
from jwt.algorithms import ECAlgorithm, OKPAlgorithm, RSAAlgorithm

from redbroker.broker.logins.sasl import LoginFailed, jwks
from redbroker.broker.logins.sasl.oauthbearer import LIFETIME_S_MAX, OAuthBearer, parse_message
from redbroker.settings.config import Settings, SettingsError
from tests.support.certificates import Authority
from tests.support.tokens import AUDIENCE, NAME, Issuer

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def issuer() -> Iterator[Issuer]:
    with Issuer() as running:
        yield running


@pytest.fixture
def moved() -> Iterator[Issuer]:
    """An issuer whose key set has another URL."""
    with Issuer() as running:
        running.status = 404
        yield running


def settings(**changes: Any) -> Settings:
    return Settings(**{"oauth_issuer": NAME, "oauth_audience": AUDIENCE, **changes})


@pytest.fixture
async def mechanism(issuer: Issuer) -> AsyncIterator[OAuthBearer]:
    started = OAuthBearer(settings(oauth_jwks_url=issuer.jwks_url))
    await started.start()
    yield started


def message(token: str, name: str = "", extensions: str = "") -> bytes:
    return f"n,{name},\x01auth=Bearer {token}\x01{extensions}\x01".encode()


async def test_a_token_names_the_principal_and_its_end(issuer: Issuer, mechanism: OAuthBearer) -> None:
    login = mechanism.begin()
    assert await login.respond(message(issuer.token("alice", lifetime_s=60))) == b""
    assert login.principal == "User:alice"
    assert login.expires_s == pytest.approx(time.time() + 60 + 30, abs=3)


@pytest.mark.parametrize("claims", [{"aud": [AUDIENCE, "other"]}, {"sub": "o=Jörg, x"}, {"exp": 2**60}])
async def test_unusual_tokens_are_valid(issuer: Issuer, mechanism: OAuthBearer, claims: dict[str, Any]) -> None:
    login = mechanism.begin()
    await login.respond(message(issuer.token(**claims)))
    assert login.principal == f"User:{claims.get('sub', 'alice')}"
    assert login.expires_s and login.expires_s < time.time() + LIFETIME_S_MAX + 1


def signed(issuer: Issuer, header: dict[str, Any], key: Any, algorithm: str = "RS256", **claims: Any) -> str:
    """A token with the issuer's usual claims, another header and another key."""
    usual = jwt.decode(issuer.token(), options={"verify_signature": False})
    return jwt.encode({**usual, **claims}, key, algorithm, {"kid": "first", **header})


def text(value: Any) -> str:
    return (
        base64.urlsafe_b64encode(value if isinstance(value, bytes) else json.dumps(value).encode()).decode().strip("=")
    )


def without_signature(issuer: Issuer) -> str:
    return signed(issuer, {}, None, "none")  # type: ignore[arg-type]


def signed_with_the_public_key(issuer: Issuer) -> str:
    """The confusion of RS256 with HS256: the public key becomes the secret."""
    import hashlib
    import hmac

    secret = issuer.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    body = issuer.token().split(".")[1]
    content = f"{text({'alg': 'HS256', 'kid': 'first'})}.{body}"
    return f"{content}.{text(hmac.digest(secret, content.encode(), hashlib.sha256))}"


def with_its_own_key(issuer: Issuer) -> str:
    own = rsa.generate_private_key(65537, 2048)
    public = RSAAlgorithm.to_jwk(own.public_key(), as_dict=True)
    return signed(issuer, {"jwk": public, "jku": "http://127.0.0.1:1/", "x5u": "http://127.0.0.1:1/"}, own)


def with_two_algorithms(issuer: Issuer) -> str:
    body = issuer.token().split(".")[1]
    header = b'{"alg": "RS256", "kid": "first", "alg": "none"}'
    return f"{text(header)}.{body}."


def changed(issuer: Issuer) -> str:
    header, body, signature = issuer.token().split(".")
    claims = json.loads(base64.urlsafe_b64decode(body + "=="))
    return f"{header}.{text({**claims, 'sub': 'admin'})}.{signature}"


HOSTILE: dict[str, tuple[Callable[[Issuer], str], str]] = {
    "no signature": (without_signature, "alg value is not allowed"),
    "HS256 with the public key": (signed_with_the_public_key, "alg value is not allowed"),
    "its own key in the header": (with_its_own_key, "Signature verification failed"),
    "two algorithms": (with_two_algorithms, "alg value is not allowed"),
    "changed claims": (changed, "Signature verification failed"),
    "unknown key": (lambda issuer: signed(issuer, {"kid": "other"}, issuer.key), "the key set does not have"),
    "a key id that is no text": (
        lambda issuer: f"{text({'alg': 'RS256', 'kid': [1]})}.{text({})}.{text(b'x')}",
        "Key ID",
    ),
    "critical extension": (lambda issuer: signed(issuer, {"crit": ["x"], "x": 1}, issuer.key), "critical extension"),
    "another type of key": (
        lambda issuer: signed(issuer, {}, ec.generate_private_key(ec.SECP256R1()), "ES256"),
        "not valid",
    ),
    "unknown issuer": (lambda issuer: issuer.token(iss="https://other.example.org"), "Invalid issuer"),
    "issuer with a longer name": (lambda issuer: issuer.token(iss=NAME + "/"), "Invalid issuer"),
    "no issuer": (lambda issuer: issuer.token(iss=None), "iss"),
    "for another service": (lambda issuer: issuer.token(aud="other"), "Audience"),
    "no audience": (lambda issuer: issuer.token(aud=None), "aud"),
    "expired": (lambda issuer: issuer.token(lifetime_s=-31), "expired"),
    "no end": (lambda issuer: issuer.token(exp=None), "exp"),
    "endless": (lambda issuer: issuer.token(exp=float("inf")), "not valid"),
    "no start": (lambda issuer: issuer.token(iat=None), "iat"),
    "from the future": (lambda issuer: issuer.token(iat=time.time() + 60), "not yet valid"),
    "not yet valid": (lambda issuer: issuer.token(nbf=time.time() + 60), "not yet valid"),
    "no user": (lambda issuer: issuer.token(sub=None), "oauth_principal_claim"),
    "empty user": (lambda issuer: issuer.token(sub=""), "oauth_principal_claim"),
    "user that is no text": (lambda issuer: issuer.token(sub=7), "not valid"),
    "deep header": (lambda issuer: f"{text(b'[' * 9_000)}.{text({})}.{text(b'x')}", "Invalid header"),
    "huge": (lambda issuer: issuer.token(more="x" * 16_000), "too large"),
    "no token": (lambda issuer: "x", "not valid"),
}


@pytest.mark.parametrize("kind", HOSTILE)
async def test_other_tokens_are_rejected(kind: str, issuer: Issuer, mechanism: OAuthBearer) -> None:
    make, reason = HOSTILE[kind]
    login = mechanism.begin()
    with pytest.raises(LoginFailed, match=reason) as failure:
        await login.respond(message(make(issuer)))
    assert login.principal is None
    assert len(str(failure.value)) < 300


@pytest.mark.parametrize(
    ("algorithm", "key", "export"),
    [
        ("RS256", rsa.generate_private_key(65537, 2048), RSAAlgorithm.to_jwk),
        ("PS512", rsa.generate_private_key(65537, 2048), RSAAlgorithm.to_jwk),
        ("ES256", ec.generate_private_key(ec.SECP256R1()), ECAlgorithm.to_jwk),
        ("ES384", ec.generate_private_key(ec.SECP384R1()), ECAlgorithm.to_jwk),
        ("EdDSA", ed25519.Ed25519PrivateKey.generate(), OKPAlgorithm.to_jwk),
    ],
    ids=["RS256", "PS512", "ES256", "ES384", "EdDSA"],
)
async def test_keys_come_from_a_file(
    algorithm: str, key: Any, export: Callable[..., Any], issuer: Issuer, tmp_path: Path
) -> None:
    file = tmp_path / "jwks.json"
    file.write_text(json.dumps({"keys": [{**export(key.public_key(), as_dict=True), "kid": "first"}]}))
    mechanism = OAuthBearer(settings(oauth_jwks_url=file.as_uri(), oauth_principal_claim="client_id"))
    await mechanism.start()
    login = mechanism.begin()
    await login.respond(message(signed(issuer, {}, key, algorithm, client_id="svc")))
    assert login.principal == "User:svc"


async def test_a_small_key_is_rejected(issuer: Issuer, tmp_path: Path) -> None:
    key = rsa.generate_private_key(65537, 1024)
    file = tmp_path / "jwks.json"
    file.write_text(json.dumps({"keys": [RSAAlgorithm.to_jwk(key.public_key(), as_dict=True)]}))
    mechanism = OAuthBearer(settings(oauth_jwks_url=file.as_uri()))
    await mechanism.start()
    content = issuer.token().split(".")[1]
    header = text({"alg": "RS256"})
    signature = key.sign(f"{header}.{content}".encode(), padding.PKCS1v15(), hashes.SHA256())
    with pytest.raises(LoginFailed, match="2048 bits"):
        await mechanism.begin().respond(message(f"{header}.{content}.{text(signature)}"))


async def test_the_client_may_ask_only_for_its_own_name(issuer: Issuer, mechanism: OAuthBearer) -> None:
    token = issuer.token("a,b=c")
    await mechanism.begin().respond(message(token, "a=a=2Cb=3Dc", "tenant=7\x01"))
    with pytest.raises(LoginFailed, match="another name"):
        await mechanism.begin().respond(message(token, "a=admin"))


@pytest.mark.parametrize(
    "wrong",
    [
        b"",
        b"\x01",
        b"n,,\x01\x01",
        b"n,,\x01auth=Bearer x\x01",
        b"n,,\x01auth=Basic x\x01\x01",
        b"n,,\x01auth=Bearer \x01\x01",
        b"n,,\x01auth=Bearer x y\x01\x01",
        b"n,,\x01auth=Bearer x\x01auth=Bearer y\x01\x01",
        b"n,,\x01auth=Bearer x\x01\x01more",
        b"p=tls-unique,,\x01auth=Bearer x\x01\x01",
        b"n,a=\xff,\x01auth=Bearer x\x01\x01",
        b"n,,\x01" + b"a=b\x01" * 4_000 + b"auth=Basic x\x01\x01",
    ],
)
def test_other_messages_are_rejected(wrong: bytes) -> None:
    with pytest.raises(LoginFailed):
        parse_message(wrong)


@given(st.binary(max_size=200))
def test_no_message_causes_another_error(content: bytes) -> None:
    for each in (content, b"n,,\x01auth=Bearer " + content + b"\x01\x01"):
        with contextlib.suppress(LoginFailed):
            parse_message(each)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"oauth_issuer": None}, "oauth_issuer"),
        ({"oauth_issuer": ""}, "oauth_issuer"),
        ({"oauth_audience": None}, "oauth_audience"),
        ({"oauth_jwks_url": None}, "oauth_jwks_url"),
        ({"oauth_jwks_url": "http://issuer.example.org/jwks"}, "must begin with https://"),
        ({"oauth_jwks_url": "http://127.0.0.1@issuer.example.org/jwks"}, "must not contain a user name"),
        ({"oauth_jwks_url": "https://me:canary@issuer.example.org/jwks"}, "^(?!.*canary).*must not contain"),
        ({"oauth_jwks_url": "https://[x/"}, "not a valid URL"),
        ({"oauth_jwks_url": "file://host/jwks.json"}, "must begin with https://"),
    ],
)
def test_a_missing_setting_turns_no_check_off(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(SettingsError, match=message):
        OAuthBearer(settings(**{"oauth_jwks_url": "https://issuer.example.org/jwks", **changes}))


async def test_wrong_settings_stop_the_start(tmp_path: Path, issuer: Issuer, moved: Issuer) -> None:
    worker = Authority(tmp_path).issue("worker", "127.0.0.1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(worker.both)
    server = await asyncio.start_server(lambda *_: None, "127.0.0.1", 0, ssl=context)
    port = server.sockets[0].getsockname()[1]
    problems: list[tuple[dict[str, Any], str]] = [
        ({"oauth_jwks_url": f"file://{tmp_path}/missing"}, "oauth_jwks_url: .*: No such file or directory"),
        ({"oauth_jwks_url": issuer.jwks_url, "oauth_tls_ca_file": tmp_path / "missing"}, "No such file or directory"),
        ({"oauth_jwks_url": moved.jwks_url}, "oauth_jwks_url: .*: HTTP Error 404"),
        ({"oauth_jwks_url": f"file://{__file__}"}, "oauth_jwks_url: .*: it is not a JSON Web Key Set"),
        ({"oauth_jwks_url": f"https://127.0.0.1:{port}/"}, "fix: set oauth_tls_ca_file"),
    ]
    async with server:
        for changes, message in problems:
            with pytest.raises(SettingsError, match=message):
                await OAuthBearer(settings(**changes)).start()


@pytest.mark.parametrize("fault", ["refuses", "closes", "hangs", "returns 503"])
async def test_an_unavailable_server_does_not_stop_the_start(
    fault: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jwks, "TIMEOUT_S", 0.2)

    async def serve(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if fault == "returns 503":
            writer.write(b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n")
        if fault != "hangs":
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = 1 if fault == "refuses" else server.sockets[0].getsockname()[1]
        mechanism = OAuthBearer(settings(oauth_jwks_url=f"http://127.0.0.1:{port}/"))
        await mechanism.start()
    assert "fix: start the identity provider" in caplog.text
    with pytest.raises(LoginFailed, match="has not been able to load the keys"):
        await mechanism.verify(jwt.encode({}, "x" * 32))
