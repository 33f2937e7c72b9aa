"""Any order of login requests, compared with a model: only a whole proof of the password logs a client in."""

import asyncio
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.audit import Audit
from redbroker.broker.logins import login as login_module
from redbroker.broker.logins.login import Login, Logins
from redbroker.broker.session import Session
from redbroker.security.listeners import parse_listener
from redbroker.security.scram import Mechanism, derive
from redbroker.security.users import make_user_field
from redbroker.settings.config import Settings
from tests.support.logins import PASSWORD, scram_final
from tests.support.raw import RawSecurity

pytestmark = pytest.mark.slow


SCRAM = "SCRAM-SHA-256"
PLAIN = "PLAIN"
FIRST = "first message"
PROOF = "proof"
WRONG_PROOF = "wrong proof"
MESSAGES = [
    b"\0alice\0" + PASSWORD.encode(),
    b"\0alice\0wrong",
    b"\0bob\0" + PASSWORD.encode(),
    b"",
    FIRST,
    PROOF,
    WRONG_PROOF,
]
STEPS = st.one_of(
    st.sampled_from([SCRAM, PLAIN, "GSSAPI"]).map(lambda name: ("begin", name)),
    st.sampled_from(MESSAGES).map(lambda message: ("message", message)),
)


@pytest.fixture(scope="module")
def security() -> Any:
    """The user alice."""
    security = RawSecurity()
    credential = derive(Mechanism.SCRAM_SHA_256, PASSWORD)
    security.users = {make_user_field(Mechanism.SCRAM_SHA_256, "alice"): credential.pack().encode()}
    return security


LOGIN = [("begin", SCRAM), ("message", FIRST), ("message", PROOF)]


@settings(max_examples=100)
@example(steps=LOGIN)
@example(steps=[*LOGIN[:2], ("message", WRONG_PROOF)])
@example(steps=[*LOGIN[:2], LOGIN[1]])
@given(steps=st.lists(STEPS, max_size=6))
def test_only_a_whole_proof_logs_in(security: Any, steps: list[tuple[str, Any]]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(login_module, "FAILURE_S", 0)
        asyncio.run(compare(security, steps))


async def compare(security: Any, steps: list[tuple[str, Any]]) -> None:
    """Run the steps until the connection would end, or the client is logged in."""
    sessions: list[Session] = []
    given = Settings(sasl_secrets_without_tls=True)
    audit = Audit()
    listener = parse_listener("main=sasl_plaintext://127.0.0.1:0")
    login = Login(Logins(security, given, audit), listener, "127.0.0.1", sessions.append)
    # the model: what the client has chosen, and the salt that it has received
    mechanism = ""
    salted = b""
    for kind, value in steps:
        if kind == "begin":
            possible = not mechanism and value != "GSSAPI"
            assert (login.begin(value) is ErrorCode.NONE) is possible
            mechanism = value
        else:
            message = value
            if value is FIRST:
                message = b"n,,n=alice,r=abc"
            elif value in (PROOF, WRONG_PROOF):
                message = (
                    scram_final(salted, "alice", PASSWORD if value is PROOF else "wrong")
                    if salted
                    else b"c=biws,r=abc,p=AAAA"
                )
            proves = (mechanism, message) == (PLAIN, MESSAGES[0]) or (bool(salted) and value is PROOF)
            possible = proves or (mechanism == SCRAM and not salted and value is FIRST)
            try:
                response, _ = await login.authenticate(message)
                assert possible
                salted = response
            except KafkaError:
                assert not possible
            assert [session.principal for session in sessions] == (["User:alice"] if proves else [])
            if proves:
                break
        assert login.failed is not possible
        if login.failed:
            break
    if audit._flush_timer:
        audit._flush_timer.cancel()
