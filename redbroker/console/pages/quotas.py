"""The list of quotas, and their changes."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.names import check_single_name, check_typable
from redbroker.admin.quotas import DEFAULT_ENTITY, QUOTA_NAMES, format_quota, parse_entity, parse_quota
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster
from redbroker.console.faults import format_error, get_http_status
from redbroker.console.forms import read_form
from redbroker.console.listing import Listing
from redbroker.console.pages.security import ROWS_MAX, format_field_label, load_security
from redbroker.console.rendering import render_page
from redbroker.security.quotas import (
    CLIENT_KEYS,
    DEFAULT,
    ENTITY_FIELDS,
    IP_KEYS,
    QuotaEntity,
    QuotaTable,
    check_quota,
    pack_quotas,
    unpack_quotas,
)

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


async def show_quotas(
    request: Request, form: Mapping[str, str] | None = None, error: Exception | None = None
) -> Response:
    """Show the list of quotas: `/access/quotas?q=…&page=…`. With `user=…`, the form for a new one is open.

    After a rejected change, the `form` appears again with its `error`.
    """
    security = await load_security(request, Permission.DESCRIBE_CONFIGS_CLUSTER)
    quotas_by_entity = unpack_quotas(security.quotas)
    listing = Listing(request, ROWS_MAX)
    matching_entities = []
    for entity in quotas_by_entity:
        # An entity has a user, a client id and an IP address. Each is None if unused, and empty for the default, `*`.
        names = [name or DEFAULT_ENTITY for name in entity if name is not None]
        if any(listing.matches(name) for name in names):
            matching_entities.append(entity)
    matching_entities.sort(key=lambda entity: [(name is None, name) for name in entity])  # None comes last
    entities = listing.select_page(matching_entities)
    return render_page(
        request,
        "security/quotas.html",
        get_http_status(error),
        rows=[(entity, format_quotas(quotas_by_entity[entity])) for entity in entities],
        listing=listing,
        names=QUOTA_NAMES.values(),
        form=form or request.query_params,
        error=format_error(error),
    )


def format_quotas(values: Mapping[str, float]) -> dict[str, str]:
    """Format the quotas of an entity for a form: return the amount of each, such as `10 MB/s`, by its field name."""
    return {name: format_quota(key, values[key]) or "" for key, name in QUOTA_NAMES.items() if key in values}


def get_quota_fields(entity: QuotaEntity) -> dict[str, str]:
    """Return the name of the form field for each quota key that this entity can have.

    IP addresses have other quotas than users and client ids.
    """
    possible_keys = CLIENT_KEYS if entity.ip is None else IP_KEYS
    return {key: name for key, name in QUOTA_NAMES.items() if key in possible_keys}


def compute_user_limits(fields: Mapping[str, bytes], user: str) -> list[tuple[str, dict[str, str]]]:
    """Return the limits that apply to a user, as pairs of a client id and its formatted limits.

    First come the client ids whose limits differ from the default. The last pair has an empty client id, and stands for
    all others. Pairs without a limit are left out. `fields` are the quotas as Redis stores them.
    """
    quotas_by_entity = unpack_quotas(fields)
    table = QuotaTable(quotas_by_entity)

    def format_limits(client_id: str) -> dict[str, str]:
        limits = {key: table.find_limit(key, user, client_id) for key in CLIENT_KEYS}
        return format_quotas({key: limit.rate for key, limit in limits.items() if limit})

    entities = [entity for entity in quotas_by_entity if entity.user in (user, DEFAULT, None)]
    client_ids = sorted({entity.client_id for entity in entities if entity.client_id})
    default_limits = format_limits(DEFAULT)
    rows = []
    for client_id in client_ids:
        client_limits = format_limits(client_id)
        if client_limits != default_limits:
            rows.append((client_id, client_limits))
    rows = [*rows[:ROWS_MAX], (DEFAULT, default_limits)]
    return [(client_id, limits) for client_id, limits in rows if limits]


def parse_quota_field(entity: QuotaEntity, key: str, field_value: str) -> float:
    """Parse the amount that was typed for the quota `key`, such as `10 MB/s`.

    Raise `UsageError` if the amount is invalid, or if this kind of entity cannot have this quota.
    """
    value = parse_quota(field_value, key, format_field_label)
    if key not in get_quota_fields(entity):
        whom = "an address" if key in IP_KEYS else "a user or a client id"
        raise UsageError(f"{format_field_label(QUOTA_NAMES[key])} is a quota only for {whom}")
    try:
        check_quota(entity, key, value)
    except KafkaError as error:
        raise UsageError(error.message.replace(key, format_field_label(QUOTA_NAMES[key]))) from None
    return value


async def add_quotas(request: Request) -> Response:
    """Set the quotas that the form has: `POST /access/quotas`. The other quotas of the entity stay."""
    await load_security(request, Permission.ALTER_CONFIGS_CLUSTER, change=True)
    all_fields = await read_form(request)
    form = {name: value.strip() for name, value in all_fields.items() if value.strip()}
    try:
        entity = parse_entity(form.get("user"), form.get("client-id"), form.get("ip"), format_field_label)
        check_typable(entity.user or "", format_field_label("user"), user=True)
        check_typable(entity.client_id or "", format_field_label("client-id"))
        for kind in ENTITY_FIELDS:
            if form.get(kind, DEFAULT_ENTITY) != DEFAULT_ENTITY:
                check_single_name(form[kind], format_field_label(kind), allow_commas=kind == "client-id")
        values = {key: parse_quota_field(entity, key, form[name]) for key, name in QUOTA_NAMES.items() if name in form}
        if not values:
            raise UsageError(f"no quota is given; fill in a limit, such as {format_field_label('produce')}")
    except (KafkaError, UsageError) as error:
        return await show_quotas(request, form, error)
    return await _store_and_redirect(request, entity, values, result="set")


async def _store_and_redirect(
    request: Request, entity: QuotaEntity, values: Mapping[str, float | None], result: str
) -> Response:
    """Store quotas of an entity, where None removes one, and redirect to the list, which reports `result`."""
    await get_cluster(request).security.change(
        quotas=pack_quotas({(entity, key): value for key, value in values.items()})
    )
    return RedirectResponse(f"/access/quotas?result={result}", 303)


async def load_entity_to_change(request: Request) -> tuple[QuotaEntity, Mapping[str, float]]:
    """Return the entity in the URL, and its quotas. Raises if it has none, or if the user may not change them."""
    security = await load_security(request, Permission.ALTER_CONFIGS_CLUSTER, change=True)
    for entity, values in unpack_quotas(security.quotas).items():
        if entity.pack() == request.query_params.get("of"):
            return entity, values
    raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, "These quotas do not exist. They may be removed already.")


async def show_quota_form(
    request: Request, form: Mapping[str, str] | None = None, error: Exception | None = None
) -> Response:
    """Show the form for the quotas of one entity: `/access/quota?of=…`.

    For each quota, a hidden field `was-NAME` keeps the stored amount, so that `change_quotas` can store only what the
    user has edited. After a rejected change, the `form` appears again with its `error`.
    """
    entity, values = await load_entity_to_change(request)
    await load_security(request, Permission.DESCRIBE_CONFIGS_CLUSTER)
    stored_fields = format_quotas(values)
    return render_page(
        request,
        "security/quota.html",
        get_http_status(error),
        entity=entity,
        names=get_quota_fields(entity).values(),
        form=form or stored_fields | {f"was-{name}": amount for name, amount in stored_fields.items()},
        error=format_error(error),
    )


async def change_quotas(request: Request) -> Response:
    """Change the quotas of an entity: `POST /access/quota?of=…`.

    An emptied field removes that quota, and the button `remove` removes all of them. A hidden field `was-NAME` has the
    amount with which the form was opened. Only amounts that differ from it are stored, so that a change that another
    person has made meanwhile is not overwritten.
    """
    form = await read_form(request)
    entity, stored = await load_entity_to_change(request)
    if "remove" in form:
        return await _store_and_redirect(request, entity, dict.fromkeys(stored), result="removed")
    values: dict[str, float | None] = {}
    try:
        for key, name in get_quota_fields(entity).items():
            amount = form.get(name, "").strip()
            if amount != form.get(f"was-{name}", ""):
                values[key] = parse_quota_field(entity, key, amount) if amount else None
        if not values:
            raise UsageError("no limit was changed")
    except UsageError as error:
        return await show_quota_form(request, form, error)
    return await _store_and_redirect(request, entity, values, result="set")


routes = [
    Route("/access/quotas", show_quotas),
    Route("/access/quotas", add_quotas, methods=["POST"]),
    Route("/access/quota", show_quota_form),
    Route("/access/quota", change_quotas, methods=["POST"]),
]
