"""DescribeUserScramCredentials returns users and their mechanisms."""

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.describe_user_scram_credentials import API
from redbroker.security.scram import Mechanism
from tests.support.logins import set_password
from tests.support.worker import DirectWorker


async def test_all_users_and_named_ones(worker: DirectWorker) -> None:
    await set_password(worker.engine, "alice", "a")
    await set_password(worker.engine, "bob", "b", Mechanism.SCRAM_SHA_512)

    async def found(names: list[str] | None) -> list[tuple[str, int, list[tuple[int, int]]]]:
        users = None if names is None else [API.request.struct("users")(name) for name in names]
        response = await worker.send(API, 0, users=users)
        assert response.error_code == 0
        return [
            (each.user, each.error_code, [(info.mechanism, info.iterations) for info in each.credential_infos])
            for each in response.results
        ]

    alice = ("alice", 0, [(1, 4096), (2, 4096)])
    bob = ("bob", 0, [(2, 4096)])
    assert await found(None) == await found([]) == [alice, bob]
    assert await found(["bob", "eve", "alice", "alice"]) == [
        bob,
        ("eve", ErrorCode.RESOURCE_NOT_FOUND, []),
        ("alice", ErrorCode.DUPLICATE_RESOURCE, []),
    ]
