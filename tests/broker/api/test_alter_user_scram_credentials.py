"""AlterUserScramCredentials creates, changes and deletes users, with Kafka's errors."""

import hashlib
from typing import Any

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.alter_user_scram_credentials import API
from redbroker.security.scram import Mechanism, password_matches
from redbroker.security.users import find_credential, unpack_users
from tests.support.logins import set_password
from tests.support.worker import DirectWorker

Deletion = API.request.struct("deletions")
Upsertion = API.request.struct("upsertions")
SHA_256, SHA_512 = Mechanism


def upsertion(name: str, mechanism: int = SHA_256, **changed: Any) -> Any:
    """A new password `pencil`."""
    hash_name = "sha512" if mechanism == SHA_512 else "sha256"
    salted = hashlib.pbkdf2_hmac(hash_name, b"pencil", b"salt", 4096)
    return Upsertion(
        **{"name": name, "mechanism": mechanism, "iterations": 4096, "salt": b"salt", "salted_password": salted}
        | changed
    )


async def alter(worker: DirectWorker, deletions: list[Any], upsertions: list[Any]) -> dict[str, int]:
    """Return the error codes by user."""
    response = await worker.send(API, 0, deletions=deletions, upsertions=upsertions)
    codes = {each.user: each.error_code for each in response.results}
    assert len(codes) == len(response.results)
    assert all(bool(each.error_message) == bool(each.error_code) for each in response.results)
    return codes


async def test_users_are_created_changed_and_deleted(workers: list[DirectWorker]) -> None:
    one, other = workers
    assert await alter(one, [], [upsertion("alice", SHA_256), upsertion("bob", SHA_512)]) == {"alice": 0, "bob": 0}
    assert await alter(other, [Deletion("bob", SHA_512)], [upsertion("alice", SHA_512)]) == {"bob": 0, "alice": 0}
    assert set(unpack_users(other.engine.security.users)) == {"alice"}
    for mechanism in Mechanism:
        credential = find_credential(other.engine.security.users, mechanism, "alice")
        assert credential and password_matches(mechanism, credential, "pencil")


async def test_errors_are_those_of_kafka(worker: DirectWorker) -> None:
    await set_password(worker.engine, "alice", "a")
    before = worker.engine.security.users
    codes = await alter(
        worker,
        [Deletion("eve", SHA_256), Deletion("alice", SHA_256), Deletion("alice", SHA_512), Deletion("zoe", 3)],
        [
            upsertion("alice"),
            upsertion("twice", SHA_256),
            upsertion("twice", SHA_512),
            upsertion(""),
            upsertion("few", iterations=4095),
            upsertion("many", iterations=16385),
            upsertion("unknown", 0),
            upsertion("nul\0"),
            upsertion("x" * 5_000),
            upsertion("short", salted_password=b"pencil"),
            upsertion("unsalted", salt=b""),
            upsertion("negative", -1),
            upsertion("salty", salt=bytes(100_000)),
        ],
    )
    unacceptable = dict.fromkeys(
        ["", "few", "many", "nul\0", "x" * 5_000, "short", "unsalted", "salty"], ErrorCode.UNACCEPTABLE_CREDENTIAL
    )
    unsupported = dict.fromkeys(["zoe", "unknown", "negative"], ErrorCode.UNSUPPORTED_SASL_MECHANISM)
    repeated = dict.fromkeys(["alice", "twice"], ErrorCode.DUPLICATE_RESOURCE)
    assert codes == {"eve": ErrorCode.RESOURCE_NOT_FOUND} | unacceptable | unsupported | repeated
    assert worker.engine.security.users == before


async def test_one_wrong_entry_does_not_stop_the_others(worker: DirectWorker) -> None:
    assert await alter(worker, [], [upsertion("alice"), upsertion("bob", 9)]) == {"alice": 0, "bob": 33}
    assert set(unpack_users(worker.engine.security.users)) == {"alice"}


async def test_only_a_super_user_changes_a_super_user(worker: DirectWorker) -> None:
    await set_password(worker.engine, "admin", "a")
    denied = {"admin": ErrorCode.CLUSTER_AUTHORIZATION_FAILED, "alice": 0}
    worker.broker.settings = worker.broker.settings.model_copy(update={"super_users": ("User:admin",)})
    assert await alter(worker, [], [upsertion("admin"), upsertion("alice")]) == denied
    assert await alter(worker, [Deletion("admin", SHA_256), Deletion("alice", SHA_256)], []) == denied
    worker.broker.settings = worker.broker.settings.model_copy(update={"super_users": ("User:admin", "User:ANONYMOUS")})
    assert await alter(worker, [], [upsertion("admin")]) == {"admin": 0}
