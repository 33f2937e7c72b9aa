"""AlterUserScramCredentials: Creates, changes and deletes users (KIP-554).

* The client salts and hashes the password. The worker derives two keys from the result, and stores only these.
* Only a super user may change a super user. Kafka allows it to each client with the right Alter on the cluster.
* A request that names a user twice does not change this user, even if it names different mechanisms, as in Kafka.
"""

from __future__ import annotations

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.security.permissions import Permission
from redbroker.security.scram import ITERATIONS_MAX, ITERATIONS_MIN, Mechanism, from_salted_password
from redbroker.security.users import ONLY_SUPER_USERS, Users, field_of, is_protected, name_problem

API = api(
    key=51,
    name="AlterUserScramCredentials",
    versions="0",
    flexible="0+",
    request_permission=Permission.ALTER_CLUSTER,
    request="""
        deletions           []
            name            str
            mechanism       i8
        upsertions          []
            name            str
            mechanism       i8
            iterations      i32
            salt            bytes
            salted_password bytes
    """,
    response="""
        throttle_time_ms i32
        results          []
            user         str
            error_code   i16
            error_message str  0+  ?0+ =null
    """,
)
Response = API.Response
Result = API.response.struct("results")

SALT_BYTES_MAX = 1_024

Fields = dict[str, str | None]
"""Stored fields of a user. None deletes one."""


@API
async def alter_user_scram_credentials(request: Any, ctx: RequestContext) -> Any:
    security = ctx.engine.security
    await security.load()
    changes: dict[str, Fields] = {}
    errors: dict[str, KafkaError] = {}
    entries = [(deletion, True) for deletion in request.deletions] + [(each, False) for each in request.upsertions]
    for entry, deletes in entries:
        if entry.name in errors:
            continue
        try:
            if changes.pop(entry.name, None):
                raise KafkaError(ErrorCode.DUPLICATE_RESOURCE, "A request can change each user only once.")
            mechanism = mechanism_of(entry, ctx)
            changes[entry.name] = deletion(security.users, mechanism, entry) if deletes else upsertion(mechanism, entry)
        except KafkaError as error:
            errors[entry.name] = error
    if changes:
        await ctx.cluster.security.change(
            users={field: value for each in changes.values() for field, value in each.items()}
        )
    return Response(results=[Result(user=name) for name in changes] + [rejected(*each) for each in errors.items()])


def mechanism_of(entry: Any, ctx: RequestContext) -> Mechanism:
    """Return the mechanism of an entry. Raise KafkaError if the client may not change this user."""
    if not entry.name:
        raise KafkaError(ErrorCode.UNACCEPTABLE_CREDENTIAL, name_problem(entry.name))
    if entry.mechanism not in list(Mechanism):
        raise KafkaError(ErrorCode.UNSUPPORTED_SASL_MECHANISM, "The mechanism is not SCRAM-SHA-256 or SCRAM-SHA-512.")
    if is_protected(entry.name, ctx.session.principal, ctx.settings.super_users):
        raise KafkaError(ErrorCode.CLUSTER_AUTHORIZATION_FAILED, ONLY_SUPER_USERS)
    return Mechanism(entry.mechanism)


def deletion(users: Users, mechanism: Mechanism, entry: Any) -> Fields:
    """Return the fields of a deletion."""
    field = field_of(mechanism, entry.name)
    if field not in users:
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, f"The user has no password for {mechanism.sasl_name}.")
    return {field: None}


def upsertion(mechanism: Mechanism, entry: Any) -> Fields:
    """Return the fields of a new or changed user."""
    problem = name_problem(entry.name)
    if not ITERATIONS_MIN <= entry.iterations <= ITERATIONS_MAX:
        problem = f"The iterations must be between {ITERATIONS_MIN} and {ITERATIONS_MAX}."
    elif len(entry.salted_password) != mechanism.key_bytes or not 0 < len(entry.salt) <= SALT_BYTES_MAX:
        problem = "The salt or the salted password has a wrong length."
    if problem:
        raise KafkaError(ErrorCode.UNACCEPTABLE_CREDENTIAL, problem)
    salted = bytes(entry.salted_password)
    salt = bytes(entry.salt)
    return {field_of(mechanism, entry.name): from_salted_password(mechanism, salted, entry.iterations, salt).pack()}


def rejected(name: str, error: KafkaError) -> Any:
    """Return the result of a user that is not changed."""
    return Result(user=name, error_code=error.code, error_message=error.message)


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    names = dict.fromkeys(entry.name for entry in (*request.deletions, *request.upsertions))
    return Response(results=[rejected(name, error) for name in names])
