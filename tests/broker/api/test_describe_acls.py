"""DescribeAcls, CreateAcls and DeleteAcls: the results and errors are those of Kafka 4.4."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import create_acls, delete_acls, describe_acls
from redbroker.security.acls import AclBinding
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


Creation = create_acls.API.request.struct("creations")
Filter = delete_acls.API.request.struct("filters")

ANY = 1
MATCH = 2
LITERAL = 3
PREFIXED = 4
TOPIC = 2
CLUSTER = 4
ALL = 2
READ = 3
DESCRIBE = 8
DENY = 2
ALLOW = 3
ORDERS = (TOPIC, "orders", LITERAL, "User:a", "*", READ, ALLOW)
PREFIX = (TOPIC, "or", PREFIXED, "User:b", "*", ALL, DENY)
EVERY = (TOPIC, "*", LITERAL, "User:*", "*", DESCRIBE, ALLOW)
OTHER = (TOPIC, "other", LITERAL, "User:a", "10.0.0.7", READ, ALLOW)


@pytest.fixture
async def secured(worker: DirectWorker) -> DirectWorker:
    """A worker with four ACLs, and a super user that is connected to it."""
    settings = worker.engine.settings.model_copy(update={"acls": True, "super_users": ("User:ANONYMOUS",)})
    secured = DirectWorker(worker.engine, settings)
    created = await secured.send(
        create_acls.API, 3, creations=[Creation(*acl) for acl in (ORDERS, PREFIX, EVERY, OTHER)]
    )
    assert [each.error_code for each in created.results] == [0] * 4
    return secured


async def described(worker: DirectWorker, *wanted: Any, version: int = 3) -> set[tuple[Any, ...]]:
    """Return the ACLs that a filter selects."""
    fields = (field.name for field in describe_acls.API.request.fields)
    response = await worker.send(describe_acls.API, version, **dict(zip(fields, wanted, strict=True)))
    assert response.error_code == ErrorCode.NONE
    return {
        (
            each.resource_type,
            each.resource_name,
            each.pattern_type,
            *(acl.principal, acl.host),
            *(acl.operation, acl.permission_type),
        )
        for each in response.resources
        for acl in each.acls
    }


@pytest.mark.parametrize("version", range(1, 4))
async def test_without_acls_security_is_disabled(worker: DirectWorker, version: int) -> None:
    listed = await worker.send(describe_acls.API, version, resource_type_filter=1, operation=1, permission_type=1)
    assert (listed.error_code, listed.resources) == (ErrorCode.SECURITY_DISABLED, [])
    created = await worker.send(create_acls.API, version, creations=[Creation(*ORDERS)] * 2)
    deleted = await worker.send(delete_acls.API, version, filters=[Filter(2, "orders", 3, None, None, 1, 1)] * 2)
    results = [*created.results, *deleted.filter_results]
    assert [each.error_code for each in results] == [ErrorCode.SECURITY_DISABLED] * 4
    assert {each.error_message for each in results} == {listed.error_message} != {None}


@pytest.mark.parametrize("version", range(1, 4))
async def test_a_filter_selects_acls(secured: DirectWorker, version: int) -> None:
    async def found(*wanted: Any) -> set[tuple[Any, ...]]:
        return await described(secured, *wanted, version=version)

    assert await found(ANY, None, ANY, None, None, ANY, ANY) == {ORDERS, PREFIX, EVERY, OTHER}
    assert await found(TOPIC, "orders", MATCH, None, None, ANY, ANY) == {ORDERS, PREFIX, EVERY}
    assert await found(TOPIC, "orders", ANY, None, None, ANY, ANY) == {ORDERS}
    assert await found(TOPIC, "or", PREFIXED, None, None, ANY, ANY) == {PREFIX}
    assert await found(ANY, None, ANY, "User:a", "10.0.0.7", READ, ALLOW) == {OTHER}
    assert await found(99, None, ANY, None, None, ANY, ANY) == set()


async def test_an_invalid_acl_does_not_affect_the_others(secured: DirectWorker) -> None:
    new = (TOPIC, "new", LITERAL, "User:a", "*", READ, ALLOW)
    wrong = [
        (TOPIC, "", LITERAL, "User:a", "*", READ, ALLOW),
        (CLUSTER, "x", LITERAL, "User:a", "*", READ, ALLOW),
        (99, "x", LITERAL, "User:a", "*", READ, ALLOW),
        (TOPIC, "x", 99, "User:a", "*", READ, ALLOW),
        (TOPIC, "x", LITERAL, "a", "*", READ, ALLOW),
        (TOPIC, "x", LITERAL, "User:a", "*", 99, ALLOW),
        (TOPIC, "x", LITERAL, "User:a", "*", READ, 99),
        (TOPIC, "x", LITERAL, "User:a", "", READ, ALLOW),
    ]
    response = await secured.send(create_acls.API, 3, creations=[Creation(*each) for each in (new, *wrong, ORDERS)])
    assert [each.error_code for each in response.results] == [0, *[ErrorCode.INVALID_REQUEST] * len(wrong), 0]
    assert all(each.error_message for each in response.results[1:-1])
    assert await described(secured, ANY, None, ANY, None, None, ANY, ANY) == {ORDERS, PREFIX, EVERY, OTHER, new}


async def test_each_filter_has_its_own_result(secured: DirectWorker) -> None:
    match = Filter(TOPIC, "orders", MATCH, None, None, ANY, ANY)
    same = Filter(TOPIC, "orders", ANY, None, None, ANY, ANY)
    unknown = Filter(99, None, ANY, None, None, ANY, ANY)
    nothing = Filter(TOPIC, "no", ANY, None, None, ANY, ANY)
    response = await secured.send(delete_acls.API, 3, filters=[match, same, unknown, nothing])
    assert [(each.error_code, len(each.matching_acls)) for each in response.filter_results] == [
        (0, 3),
        (0, 1),
        (ErrorCode.INVALID_REQUEST, 0),
        (0, 0),
    ]
    assert await described(secured, ANY, None, ANY, None, None, ANY, ANY) == {OTHER}


async def test_changes_of_acls_are_in_the_audit_log(secured: DirectWorker, caplog: pytest.LogCaptureFixture) -> None:
    await secured.send(delete_acls.API, 3, filters=[Filter(TOPIC, "or", PREFIXED, None, None, ANY, ANY)])
    [line] = [record.getMessage() for record in caplog.records if "remove ACL" in record.getMessage()]
    assert "DENY User:b ALL on TOPIC or* from *" in line


async def test_an_acl_of_a_newer_version_has_no_effect(secured: DirectWorker) -> None:
    await secured.engine.security.change(acls={'[2,9,"orders","User:a","*",3,3]': "", "?": ""})
    assert len(secured.broker.authorizer.rules.acls) == 4  # type: ignore[union-attr]
    with pytest.raises(ValueError, match="9"):
        AclBinding.unpack('[2,9,"orders","User:a","*",3,3]')


async def test_a_new_acl_needs_no_loop_over_the_others(secured: DirectWorker) -> None:
    class NoLoops(dict[str, bytes]):
        __iter__ = keys = items = None  # type: ignore[assignment]

    security = secured.engine.security
    security.acls = NoLoops(security.acls)
    new = (TOPIC, "new", LITERAL, "User:a", "*", READ, ALLOW)
    await secured.send(create_acls.API, 3, creations=[Creation(*new)])
    assert isinstance(security.acls, NoLoops)
    assert await described(secured, ANY, None, ANY, None, None, ANY, ANY) == {ORDERS, PREFIX, EVERY, OTHER, new}


async def test_a_reload_that_the_authorizer_has_missed_counts_with_the_next(secured: DirectWorker) -> None:
    security = secured.engine.security
    functions = security.on_change
    security.on_change = []
    await secured.send(delete_acls.API, 3, filters=[Filter(*ORDERS)])
    security.on_change = functions
    await secured.send(delete_acls.API, 3, filters=[Filter(*OTHER)])
    assert await described(secured, ANY, None, ANY, None, None, ANY, ANY) == {PREFIX, EVERY}
