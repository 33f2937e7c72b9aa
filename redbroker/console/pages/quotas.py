"""The list of quotas, and their changes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.console.access import Permission
from redbroker.console.context import cluster_of
from redbroker.console.faults import sentence_of, status_of
from redbroker.console.forms import form_of
from redbroker.console.listing import Listing
from redbroker.console.pages.security import ROWS_MAX, as_field, security_of
from redbroker.console.rendering import page
from redbroker.operations.names import check_single_name, check_typable
from redbroker.operations.quotas import DEFAULT_ENTITY, QUOTA_NAMES, format_quota, parse_entity, parse_quota
from redbroker.security.quotas import (
    CLIENT_KEYS,
    DEFAULT,
    IP_KEYS,
    KINDS,
    QuotaEntity,
    QuotaTable,
    check_quota,
    pack_quotas,
    unpack_quotas,
)

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


async def quotas(request: Request, form: Mapping[str, str] | None = None, error: Exception | None = None) -> Response:
    """`/access/quotas?q=…&page=…`. With `user=…`, the form for a new quota is open, and has this user."""
    stored = unpack_quotas((await security_of(request, Permission.DESCRIBE_CONFIGS_CLUSTER)).quotas)
    listing = Listing(request, ROWS_MAX)
    found = (
        entity for entity in stored if any(listing.fits(name or DEFAULT_ENTITY) for name in entity if name is not None)
    )
    entities = listing.page(sorted(found, key=lambda entity: [(name is None, name) for name in entity]))
    return page(
        request,
        "security/quotas.html",
        status_of(error),
        rows=[(entity, texts_of(stored[entity])) for entity in entities],
        listing=listing,
        names=QUOTA_NAMES.values(),
        form=form or request.query_params,
        error=sentence_of(error),
    )


def texts_of(values: Mapping[str, float]) -> dict[str, str]:
    """Return amounts as forms accept them, by the name of the field."""
    return {name: format_quota(key, values[key]) or "" for key, name in QUOTA_NAMES.items() if key in values}


def keys_of(entity: QuotaEntity) -> dict[str, str]:
    """Return the quotas that an entity can have, with the names of their fields."""
    return {key: name for key, name in QUOTA_NAMES.items() if key in (CLIENT_KEYS if entity.ip is None else IP_KEYS)}


def limits_of(fields: Mapping[str, bytes], user: str) -> list[tuple[str, dict[str, str]]]:
    """Return the limits of a user for each client id with an own quota, and last for all others, without a name."""
    stored = unpack_quotas(fields)
    table = QuotaTable(stored)
    clients = sorted({each.client_id for each in stored if each.client_id and each.user in (user, DEFAULT, None)})
    rows = []
    for client in (*clients, DEFAULT):
        limits = {key: table.limit(key, user, client) for key in CLIENT_KEYS}
        rows.append((client, texts_of({key: limit.rate for key, limit in limits.items() if limit})))
    *special, usual = rows
    return [row for row in (*[each for each in special if each[1] != usual[1]][:ROWS_MAX], usual) if row[1]]


def value_of(entity: QuotaEntity, key: str, text: str) -> float:
    """Return the amount in a field. Raises `UsageError` if the entity cannot have it."""
    value = parse_quota(text, key, as_field)
    if key not in keys_of(entity):
        whom = "an address" if key in IP_KEYS else "a user or a client id"
        raise UsageError(f"{as_field(QUOTA_NAMES[key])} is a quota only for {whom}")
    try:
        check_quota(entity, key, value)
    except KafkaError as error:
        raise UsageError(error.message.replace(key, as_field(QUOTA_NAMES[key]))) from None
    return value


async def add(request: Request) -> Response:
    """`POST /access/quotas`: set the amounts that the form has. The other quotas of the entity stay."""
    await security_of(request, Permission.ALTER_CONFIGS_CLUSTER, change=True)
    form = {name: text for name, value in (await form_of(request)).items() if (text := value.strip())}
    try:
        entity = parse_entity(form.get("user"), form.get("client-id"), form.get("ip"), as_field)
        check_typable(entity.user or "", as_field("user"), user=True)
        check_typable(entity.client_id or "", as_field("client-id"))
        for kind in KINDS:
            if form.get(kind, DEFAULT_ENTITY) != DEFAULT_ENTITY:
                check_single_name(form[kind], as_field(kind), allow_commas=kind == "client-id")
        values = {key: value_of(entity, key, form[name]) for key, name in QUOTA_NAMES.items() if name in form}
        if not values:
            raise UsageError(f"no quota is given; fill in a limit, such as {as_field('produce')}")
    except (KafkaError, UsageError) as error:
        return await quotas(request, form, error)
    return await store(request, entity, values, "set")


async def store(request: Request, entity: QuotaEntity, values: Mapping[str, float | None], result: str) -> Response:
    """Change quotas of an entity, and open the list."""
    await cluster_of(request).security.change(
        quotas=pack_quotas({(entity, key): value for key, value in values.items()})
    )
    return RedirectResponse(f"/access/quotas?result={result}", 303)


async def entity_to_change(request: Request) -> tuple[QuotaEntity, Mapping[str, float]]:
    """Return the entity in the URL, and its quotas. Raises if it has none, or if the visitor may not change them."""
    security = await security_of(request, Permission.ALTER_CONFIGS_CLUSTER, change=True)
    for entity, values in unpack_quotas(security.quotas).items():
        if entity.pack() == request.query_params.get("of"):
            return entity, values
    raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, "These quotas do not exist. They may be removed already.")


async def edit(request: Request, form: Mapping[str, str] | None = None, error: Exception | None = None) -> Response:
    """`/access/quota?of=…`: the form for the quotas of one entity."""
    entity, values = await entity_to_change(request)
    await security_of(request, Permission.DESCRIBE_CONFIGS_CLUSTER)
    texts = texts_of(values)
    return page(
        request,
        "security/quota.html",
        status_of(error),
        entity=entity,
        names=keys_of(entity).values(),
        form=form or texts | {f"was-{name}": text for name, text in texts.items()},
        error=sentence_of(error),
    )


async def change(request: Request) -> Response:
    """`POST /access/quota?of=…`: an empty field removes a quota, and `remove` all of them.

    Only fields that differ from `was-…` are stored, so a change that another person has made meanwhile stays.
    """
    form = await form_of(request)
    entity, stored = await entity_to_change(request)
    if "remove" in form:
        return await store(request, entity, dict.fromkeys(stored), "removed")
    values: dict[str, float | None] = {}
    try:
        for key, name in keys_of(entity).items():
            if (text := form.get(name, "").strip()) != form.get(f"was-{name}", ""):
                values[key] = value_of(entity, key, text) if text else None
        if not values:
            raise UsageError("no limit was changed")
    except UsageError as error:
        return await edit(request, form, error)
    return await store(request, entity, values, "set")


routes = [
    Route("/access/quotas", quotas),
    Route("/access/quotas", add, methods=["POST"]),
    Route("/access/quota", edit),
    Route("/access/quota", change, methods=["POST"]),
]
