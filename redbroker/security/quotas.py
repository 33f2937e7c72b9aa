"""Client quotas as Kafka defines them (KIP-13, KIP-546): for whom they are set, and which one applies to a client.

A quota belongs to a user, a client id, both, or an IP address. An entity without a name is the default for all names.
For each type of quota, the first of these that is set applies to a client:

    1. user, client id        4. default user, client id              7. client id
    2. user, default client   5. default user, default client         8. default client
    3. user                   6. default user

All connections of the same user or client id share one quota. A default applies to each of its names separately.
"""

import contextlib
import json
import math
from collections.abc import Mapping
from itertools import chain
from typing import Final, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.security.addresses import is_address, normalize_address

PRODUCER_BYTES: Final = "producer_byte_rate"
CONSUMER_BYTES: Final = "consumer_byte_rate"
REQUEST_TIME: Final = "request_percentage"
"""The share of one worker's event loop: 100 is the whole time."""
MUTATIONS: Final = "controller_mutation_rate"
"""Partitions that are created or deleted per second (KIP-599)."""
CONNECTIONS: Final = "connection_creation_rate"
"""New connections per second from one IP address (KIP-612)."""

CLIENT_KEYS = frozenset({PRODUCER_BYTES, CONSUMER_BYTES, REQUEST_TIME, MUTATIONS})
IP_KEYS = frozenset({CONNECTIONS})
INTEGER_KEYS = frozenset({PRODUCER_BYTES, CONSUMER_BYTES, CONNECTIONS})
CLIENT_ID_MAX = 255
"""Only these characters of a client id count. Clients choose it, and workers keep it."""
DEFAULT: Final = ""
"""The name of a default in a `QuotaEntity`. Kafka's protocol uses null."""


class QuotaEntity(NamedTuple):
    """The user, client id, both, or IP address for which a quota is set.

    A field is None if the quota does not depend on it. An empty string (`DEFAULT`) stands for all names: `user=""` is
    the default quota of each user.
    """

    user: str | None = None
    client_id: str | None = None
    ip: str | None = None

    def __str__(self) -> str:
        """Return for example `user=alice client-id=*`."""
        return " ".join(f"{entity_type}={name or '*'}" for entity_type, name in get_entity_names(self).items())

    def pack(self) -> str:
        """Return the entity as a string for Redis."""
        return json.dumps(self, ensure_ascii=False, separators=(",", ":"))

    @classmethod
    def unpack(cls, stored: str) -> QuotaEntity:
        """Parse a string from `pack`. Raise ValueError or TypeError if it is malformed."""
        return cls(*json.loads(stored))


Quotas = Mapping[QuotaEntity, Mapping[str, float]]
Changes = dict[tuple[QuotaEntity, str], float | None]
"""New values of quotas, by entity and type of quota. None removes one."""


def pack_quotas(changes: Changes) -> dict[str, str | None]:
    """Return changes of quotas as fields and values for Redis. The value None removes a field."""
    fields: dict[str, str | None] = {}
    for (entity, key), value in changes.items():
        fields[f"{key}:{entity.pack()}"] = None if value is None else repr(value)
    return fields


def unpack_quotas(fields: Mapping[str, bytes]) -> Quotas:
    """Parse the quotas in Redis. Skip malformed ones, which a newer version may have stored."""
    quotas: dict[QuotaEntity, dict[str, float]] = {}
    for field, value in fields.items():
        key, _, packed_entity = field.partition(":")
        with contextlib.suppress(TypeError, ValueError):
            rate = float(value)
            entity = QuotaEntity.unpack(packed_entity)
            quotas.setdefault(entity, {})[key] = rate
    return quotas


class Limit(NamedTuple):
    """A quota that applies to a client.

    All clients with an equal `entity` share the `rate`. So `entity` has the client's actual names, even if the quota
    was set as a default for all names.
    """

    entity: QuotaEntity
    rate: float


class QuotaTable:
    """All quotas, to find those of a client."""

    def __init__(self, quotas: Quotas) -> None:
        self._quotas = quotas
        self.keys = frozenset(chain.from_iterable(quotas.values()))
        """The types of quota, such as `producer_byte_rate`, that are set for at least one entity."""

    def find_limit(self, key: str, user: str, client_id: str) -> Limit | None:
        """Return the most specific quota of the type `key` that applies to a client, or None.

        `user` is a principal without "User:".
        """
        user_and_client = QuotaEntity(user=user, client_id=client_id)
        user_only = QuotaEntity(user=user)
        client_only = QuotaEntity(client_id=client_id)
        # Pairs of the entity for which a quota may be set, and the clients that then share it, in Kafka's order of
        # precedence. DEFAULT stands for any name.
        candidates = (
            (user_and_client, user_and_client),
            (QuotaEntity(user=user, client_id=DEFAULT), user_and_client),
            (user_only, user_only),
            (QuotaEntity(user=DEFAULT, client_id=client_id), user_and_client),
            (QuotaEntity(user=DEFAULT, client_id=DEFAULT), user_and_client),
            (QuotaEntity(user=DEFAULT), user_only),
            (client_only, client_only),
            (QuotaEntity(client_id=DEFAULT), client_only),
        )
        for entity, shared_by in candidates:
            rate = self._quotas.get(entity, {}).get(key)
            if rate is not None:
                return Limit(shared_by, rate)
        return None

    def find_connection_limit(self, ip: str) -> Limit | None:
        """Return the quota for new connections from an address, or None."""
        address = QuotaEntity(ip=normalize_address(ip))
        for entity in (address, QuotaEntity(ip=DEFAULT)):
            rate = self._quotas.get(entity, {}).get(CONNECTIONS)
            if rate is not None:
                return Limit(address, rate)
        return None


def check_quota(entity: QuotaEntity, key: str, value: float) -> None:
    """Raise INVALID_REQUEST if the entity cannot have this quota. The rules are those of Apache Kafka 4.4."""
    valid_keys = CLIENT_KEYS if entity.ip is None else IP_KEYS
    if key not in valid_keys:
        raise _make_invalid_request(f"Invalid configuration key {key[:100]}")
    if not math.isfinite(value):
        raise _make_invalid_request(f"Quota {key} must be a finite number")
    if value <= 0:
        raise _make_invalid_request(f"Quota {key} must be greater than 0")
    if key in INTEGER_KEYS:
        if value != int(value):
            raise _make_invalid_request(f"{key} cannot be a fractional value.")
        if value >= 2**63:
            raise _make_invalid_request(f"Proposed value for {key} is too large for a LONG.")


def build_entity(names: Mapping[str, str | None]) -> QuotaEntity:
    """Build an entity from its names by Kafka's entity types (`user`, `client-id`, `ip`).

    The name None stands for the default of that type. Raises INVALID_REQUEST if the entity is not valid. Unlike in
    Kafka, an IP entity must be an address, not a host name.
    """
    if not names:
        raise _make_invalid_request("Invalid empty client quota entity")
    for entity_type, name in names.items():
        if entity_type not in ENTITY_FIELDS:
            raise _make_invalid_request(f"Unhandled client quota entity type: {entity_type[:100]}")
        if name == "":
            raise _make_invalid_request(f"Empty {entity_type} not supported")
        if entity_type == "client-id" and name is not None and len(name) > CLIENT_ID_MAX:
            raise _make_invalid_request(f"A client-id with a quota can have at most {CLIENT_ID_MAX} characters.")
    if "ip" in names and len(names) > 1:
        raise _make_invalid_request(
            "Invalid quota entity combination, IP entity should not be combined with User or ClientId"
        )
    fields = {ENTITY_FIELDS[entity_type]: DEFAULT if name is None else name for entity_type, name in names.items()}
    if ip := fields.get("ip"):
        if not is_address(ip):
            raise _make_invalid_request(f"{ip[:100]} is not a valid IP address.")
        fields["ip"] = normalize_address(ip)
    return QuotaEntity(**fields)


ENTITY_FIELDS = {"user": "user", "client-id": "client_id", "ip": "ip"}
"""Kafka's names of the types, and the fields of `QuotaEntity`."""


def get_entity_names(entity: QuotaEntity) -> dict[str, str | None]:
    """Return the names of an entity by Kafka's types, as in `{"user": "alice", "client-id": None}`.

    The name None stands for the default of that type. Types that the entity does not have are left out. `build_entity`
    does the opposite.
    """
    names: dict[str, str | None] = {}
    for entity_type, field in ENTITY_FIELDS.items():
        name = getattr(entity, field)
        if name is not None:
            names[entity_type] = name or None  # in the entity, a default is an empty string
    return names


KAFKA_ORDER = ("client-id", "user", "ip", PRODUCER_BYTES, CONSUMER_BYTES, MUTATIONS, REQUEST_TIME)
KAFKA_ORDER_OF_FEW = ("client-id", "user", "ip", CONSUMER_BYTES, MUTATIONS, REQUEST_TIME, PRODUCER_BYTES)
"""Kafka's order is that of a Java HashMap, whose table is smaller for up to three quotas."""


def sort_in_kafka_order[T](values: Mapping[str, T]) -> list[tuple[str, T]]:
    """Return the items of an entity's names, or of its quotas, in the order of Kafka's responses.

    The order matters because clients compare these lists. It is that of a Java HashMap, and differs for up to three
    items, because the map's table is smaller then. Unknown keys come last.
    """
    order = KAFKA_ORDER if len(values) > 3 else KAFKA_ORDER_OF_FEW
    ordered_items = [(key, values[key]) for key in order if key in values]
    unknown_items = [(key, value) for key, value in values.items() if key not in KAFKA_ORDER]
    return ordered_items + unknown_items


def _make_invalid_request(message: str) -> KafkaError:
    return KafkaError(ErrorCode.INVALID_REQUEST, message)
