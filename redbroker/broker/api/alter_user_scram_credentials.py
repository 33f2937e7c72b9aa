"""AlterUserScramCredentials: Creates, changes and deletes users (KIP-554).

* The client salts and hashes the password. The worker derives two keys from the result, and stores only these.
* Only a super user may change a super user. Kafka allows it to each client with the permission Alter on the cluster.
* A request that names a user twice does not change this user, even if it names different mechanisms, as in Kafka.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.security.permissions import Permission
from redbroker.security.scram import ITERATIONS_MAX, ITERATIONS_MIN, Mechanism, from_salted_password
from redbroker.security.users import ONLY_SUPER_USERS, Users, find_name_problem, is_protected, make_user_field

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
    """Store the changes of all users without an error together, and return one result for each user."""
    security = ctx.engine.security
    await security.load()
    changes_by_user: dict[str, Fields] = {}
    errors_by_user: dict[str, KafkaError] = {}
    entries = [(entry, "delete") for entry in request.deletions]
    entries += [(entry, "upsert") for entry in request.upsertions]
    for entry, action in entries:
        if entry.name in errors_by_user:
            continue
        try:
            if entry.name in changes_by_user:
                # The request names this user twice, so the first change is dropped, too.
                del changes_by_user[entry.name]
                raise KafkaError(ErrorCode.DUPLICATE_RESOURCE, "A request can change each user only once.")
            mechanism = check_entry(entry, ctx)
            if action == "delete":
                changes_by_user[entry.name] = plan_deletion(security.users, mechanism, entry)
            else:
                changes_by_user[entry.name] = plan_upsertion(mechanism, entry)
        except KafkaError as error:
            errors_by_user[entry.name] = error
    if changes_by_user:
        changed_fields: Fields = {}
        for user_fields in changes_by_user.values():
            changed_fields |= user_fields
        await ctx.cluster.security.change(users=changed_fields)
    results = [Result(user=name) for name in changes_by_user]
    results += [build_error_result(name, error) for name, error in errors_by_user.items()]
    return Response(results=results)


def check_entry(entry: Any, ctx: RequestContext) -> Mechanism:
    """Return the mechanism of an entry. Raise KafkaError if it is invalid, or the client may not change this user."""
    if not entry.name:
        raise KafkaError(ErrorCode.UNACCEPTABLE_CREDENTIAL, find_name_problem(entry.name))
    if entry.mechanism not in list(Mechanism):
        raise KafkaError(ErrorCode.UNSUPPORTED_SASL_MECHANISM, "The mechanism is not SCRAM-SHA-256 or SCRAM-SHA-512.")
    if is_protected(entry.name, ctx.session.principal, ctx.settings.super_users):
        raise KafkaError(ErrorCode.CLUSTER_AUTHORIZATION_FAILED, ONLY_SUPER_USERS)
    return Mechanism(entry.mechanism)


def plan_deletion(users: Users, mechanism: Mechanism, entry: Any) -> Fields:
    """Return the change that deletes a user's password for a mechanism. Raise KafkaError if there is none."""
    field = make_user_field(mechanism, entry.name)
    if field not in users:
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, f"The user has no password for {mechanism.sasl_name}.")
    return {field: None}  # None deletes the stored field


def plan_upsertion(mechanism: Mechanism, entry: Any) -> Fields:
    """Return the change that stores a user's new credential. Raise UNACCEPTABLE_CREDENTIAL if it is invalid."""
    problem = find_name_problem(entry.name)
    if not ITERATIONS_MIN <= entry.iterations <= ITERATIONS_MAX:
        problem = f"The iterations must be between {ITERATIONS_MIN} and {ITERATIONS_MAX}."
    elif len(entry.salted_password) != mechanism.key_bytes or not 0 < len(entry.salt) <= SALT_BYTES_MAX:
        problem = "The salt or the salted password has a wrong length."
    if problem:
        raise KafkaError(ErrorCode.UNACCEPTABLE_CREDENTIAL, problem)
    salted_password = bytes(entry.salted_password)
    salt = bytes(entry.salt)
    credential = from_salted_password(mechanism, salted_password, entry.iterations, salt)
    return {make_user_field(mechanism, entry.name): credential.pack()}


def build_error_result(name: str, error: KafkaError) -> Any:
    """Return the result of a user that is not changed."""
    return Result(user=name, error_code=error.code, error_message=error.message)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    names = dict.fromkeys(entry.name for entry in (*request.deletions, *request.upsertions))
    return Response(results=[build_error_result(name, error) for name in names])
