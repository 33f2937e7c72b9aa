"""SCRAM logins, with the library `scramp` as the client."""

import base64
from collections import Counter

import pytest
import scramp
from hypothesis import given, settings
from hypothesis import strategies as st

from redbroker.security.scram import (
    CLIENT_FINAL,
    CredentialForm,
    Mechanism,
    ScramCredential,
    ScramError,
    ScramServer,
    choose_decoy_form,
    derive,
    make_decoy,
    password_matches,
)
from tests.support.logins import scram_final
from tests.support.repetitions import quick_examples

pytestmark = pytest.mark.slow


SECRET = b"s" * 32
PASSWORD = "pencil"
ALICE = {mechanism: derive(mechanism, PASSWORD) for mechanism in Mechanism}
both = pytest.mark.parametrize("mechanism", Mechanism)


def server(
    mechanism: Mechanism = Mechanism.SCRAM_SHA_256, name: str = "alice", nonce: str | None = None
) -> ScramServer:
    """A login at a server that knows one user."""
    return ScramServer(mechanism, {name: ALICE[mechanism]}.get, SECRET, nonce)


def login(one: ScramServer, mechanism: Mechanism, name: str, password: str) -> None:
    """Log in, and let the client check the server."""
    client = scramp.ScramClient([mechanism.sasl_name], name, password)
    client.set_server_first(one.respond_to_first(client.get_client_first().encode()).decode())
    client.set_server_final(one.respond_to_final(client.get_client_final().encode()).decode())


@both
def test_the_right_password(mechanism: Mechanism) -> None:
    one = server(mechanism)
    login(one, mechanism, "alice", PASSWORD)
    assert one.name == "alice"


@both
@pytest.mark.parametrize(
    ("name", "password", "reason"),
    [("alice", "pencil ", "the password is wrong"), ("bob", PASSWORD, "there is no such user, or it has no password")],
)
def test_the_audit_log_gets_the_reason_of_a_failed_login(
    mechanism: Mechanism, name: str, password: str, reason: str
) -> None:
    with pytest.raises(ScramError, match=reason):
        login(server(mechanism), mechanism, name, password)


@settings(max_examples=30)
@given(st.text(st.characters(min_codepoint=33, max_codepoint=126), min_size=1, max_size=30))
def test_any_name(name: str) -> None:
    one = server(name=name)
    login(one, Mechanism.SCRAM_SHA_256, name, PASSWORD)
    assert one.name == name


@given(st.text(), st.binary(), st.sampled_from(Mechanism))
def test_a_stored_credential_is_the_same(password: str, salt: bytes, mechanism: Mechanism) -> None:
    credential = derive(mechanism, password, 1, salt)
    assert ScramCredential.unpack(credential.pack().encode()) == credential
    assert password_matches(mechanism, credential, password)
    assert not password_matches(mechanism, credential, password + "x")


def test_the_example_of_rfc_7677() -> None:
    credential = derive(Mechanism.SCRAM_SHA_256, "pencil", 4096, base64.b64decode("W22ZaJ0SNY7soEsUEjb6gQ=="))
    one = ScramServer(Mechanism.SCRAM_SHA_256, {"user": credential}.get, SECRET, "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0")
    assert one.respond_to_first(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO") == (
        b"r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"
    )
    final = (
        b"c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
    )
    assert one.respond_to_final(final) == b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="


def test_old_librdkafka_repeats_its_nonce() -> None:
    one = server()
    assert one.respond_to_final(
        scram_final(one.respond_to_first(b"n,,n=alice,r=abc"), "alice", PASSWORD, repeat="abc")
    ).startswith(b"v=")


@pytest.mark.parametrize("changed", [{"header": "eSws"}, {"header": "cD10bHMtdW5pcXVlLCw="}, {"repeat": "x"}])
def test_a_changed_header_or_nonce_fails_though_the_proof_is_right(changed: dict[str, str]) -> None:
    one = server()
    with pytest.raises(ScramError):
        one.respond_to_final(scram_final(one.respond_to_first(b"n,,n=alice,r=abc"), "alice", PASSWORD, **changed))


def test_a_proof_is_valid_only_for_its_login() -> None:
    one = server()
    other = server()
    final = scram_final(one.respond_to_first(b"n,,n=alice,r=abc"), "alice", PASSWORD)
    other.respond_to_first(b"n,,n=alice,r=abc")
    with pytest.raises(ScramError):
        other.respond_to_final(final)
    one.respond_to_final(final)
    with pytest.raises(ScramError):
        one.respond_to_final(final)


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"n,,",
        b"n,,n=,r=abc",
        b"n,,n=alice,r=",
        b"n,,n=alice",
        b"p=tls-unique,,n=alice,r=abc",
        b"n,,m=x,n=alice,r=abc",
        b"n,,n=al=ice,r=abc",
        b"n,,n=al=2cice,r=abc",
        b"n,a=bob,n=alice,r=abc",
        b"n,,n=ali\0ce,r=abc",
        b"n,,n=\xff,r=abc",
        b"n,,n=alice,r=abc,tokenauth=true",
        b"n,,n=alice,r=a b",
        b"n,,n=alice,r=abc\n",
        b"n,,n=" + b"a" * 9_000 + b",r=abc",
    ],
)
def test_a_malformed_first_message(message: bytes) -> None:
    with pytest.raises(ScramError):
        server().respond_to_first(message)


@pytest.mark.parametrize("message", [b"n,,n=alice,r=abc,future=1", b"n,a=alice,n=alice,r=abc", b"y,,n=alice,r=abc"])
def test_unknown_extensions_and_the_own_name_are_accepted(message: bytes) -> None:
    assert server(nonce="xyz").respond_to_first(message).startswith(b"r=abcxyz,s=")


@quick_examples(10)
@settings(max_examples=40)
@given(st.one_of(st.binary(), st.from_regex(CLIENT_FINAL, fullmatch=True).map(lambda text: text.encode())))
def test_a_guessed_second_message_never_logs_in(message: bytes) -> None:
    one = server(nonce="xyz")
    one.respond_to_first(b"n,,n=alice,r=abc")
    with pytest.raises(ScramError):
        one.respond_to_final(message)


def test_the_second_message_cannot_come_first() -> None:
    with pytest.raises(ScramError):
        server().respond_to_final(b"c=biws,r=abc,p=AAAA")


@both
def test_an_unknown_user_looks_like_a_known_one(mechanism: Mechanism) -> None:
    form = CredentialForm(mechanism)
    first, again, other = (make_decoy(form, SECRET, name) for name in ("bob", "bob", "bobby"))
    assert first == again
    assert first.salt != other.salt
    assert make_decoy(form, b"other", "bob").salt != first.salt
    known = ALICE[mechanism]
    assert [len(part) for part in (first.salt, first.stored_key)] == [len(known.salt), len(known.stored_key)]
    assert first.iterations == known.iterations


def test_unknown_users_have_the_forms_of_the_others() -> None:
    """Apache Kafka's tools create other salts, and an administrator can choose the iterations."""
    tools = CredentialForm(Mechanism.SCRAM_SHA_512, 4096, 25, True)
    strong = CredentialForm(Mechanism.SCRAM_SHA_256, 16_384)
    found = Counter(choose_decoy_form({tools: 30, strong: 10}, SECRET, str(number)) for number in range(1_000))
    assert 700 < found[tools] < 800
    unknown = make_decoy(tools, SECRET, "bob")
    assert CredentialForm.from_credential(Mechanism.SCRAM_SHA_512, unknown) == tools
    again = Counter(choose_decoy_form({tools: 31, strong: 10}, SECRET, str(number)) for number in range(1_000))
    assert 0 <= again[tools] - found[tools] < 30, "after a change, the others keep their form"


def test_the_repr_has_no_keys() -> None:
    assert repr(ALICE[Mechanism.SCRAM_SHA_256]) == "ScramCredential(iterations=4096)"
