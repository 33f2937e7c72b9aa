"""Users, ACLs and quotas, with Kafka's requests."""

import hashlib
import secrets
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

from redbroker.admin.cluster import ClusterSecurity
from redbroker.base.errors import KafkaError
from redbroker.client.remote.brokers import is_lost, raise_if_error
from redbroker.security.acls import AclBinding, AclFilter, Operation, PatternType, PermissionType, ResourceType
from redbroker.security.quotas import QuotaEntity, Quotas, build_entity, get_entity_names
from redbroker.security.scram import ITERATIONS_NEW, SALT_BYTES, Mechanism

if TYPE_CHECKING:
    from redbroker.admin.remote.connection import PortConnection

CREATION_FIELDS = (
    "resource_type",
    "resource_pattern_type",
    "resource_name",
    "principal",
    "host",
    "operation",
    "permission_type",
)
"""Kafka's names for the fields of an `AclBinding`, in their order."""
FILTER_FIELDS = (
    "resource_type_filter",
    "pattern_type_filter",
    "resource_name_filter",
    "principal_filter",
    "host_filter",
    "operation",
    "permission_type",
)
"""Kafka's names for the fields of an `AclFilter`, in their order."""


class PortSecurity(ClusterSecurity):
    """The users, ACLs and quotas of a cluster, as far as the logged-in user may see and change them."""

    def __init__(self, connection: PortConnection) -> None:
        self._connection = connection

    async def load_users(self) -> dict[str, list[Mechanism]]:
        response = raise_if_error(await self._connection.ask("describe_user_scram_credentials"))
        users = {}
        for result in response.results:
            users[result.user] = [Mechanism(info.mechanism) for info in result.credential_infos]
        return users

    async def set_password(self, name: str, password: str, mechanisms: Collection[Mechanism]) -> None:
        users = await self.load_users()
        await self._replace_passwords(name, users.get(name, []), new_passwords=dict.fromkeys(mechanisms, password))

    async def delete_users(self, names: Collection[str]) -> None:
        """Delete users. The logged-in user is deleted last, because its deletion closes this connection."""
        users = await self.load_users()
        logged_in_user = self._connection.brokers.target.user
        for name in sorted(set(names), key=lambda name: name == logged_in_user):
            await self._replace_passwords(name, users.get(name, []), new_passwords={})

    async def _replace_passwords(
        self, name: str, old_mechanisms: Collection[Mechanism], new_passwords: Mapping[Mechanism, str]
    ) -> None:
        """Set the new passwords of a user, and delete those of its other mechanisms.

        Kafka's API allows only one change per user in a request, so each SCRAM mechanism gets its own. The mechanism
        with which this connection has logged in comes last: if `name` is the logged-in user, changing it closes the
        connection.
        """
        login = self._connection.brokers.target

        def rank(mechanism: Mechanism) -> tuple[bool, bool, int]:
            """Sort the login's mechanism last. Of the others, new ones come first, and SHA-512 before SHA-256."""
            is_used_for_login = mechanism.sasl_name == login.mechanism
            has_old_password = mechanism in old_mechanisms
            return is_used_for_login, has_old_password, -mechanism

        mechanisms = sorted({*old_mechanisms, *new_passwords}, key=rank)
        for mechanism in mechanisms:
            fields = _build_credential_change(name, mechanism, new_passwords.get(mechanism))
            try:
                response = await self._connection.ask_once("alter_user_scram_credentials", **fields)
                raise_if_error(response.results[0])
            except KafkaError as error:
                # When users change their own password, the worker closes the connection before it responds. If the
                # old password is rejected afterwards, the change has succeeded.
                ends_login = name == login.user and mechanism is mechanisms[-1]
                if ends_login and is_lost(error) and await self._connection.has_lost_login():
                    return
                is_partly_changed = mechanism is not mechanisms[0]
                if is_partly_changed:
                    note = f"{name} may still have the old password for {mechanism.sasl_name}: repeat the command."
                    error.add_note(note)
                raise

    async def load_acls(self) -> list[AclBinding]:
        match_all = _build_filter_fields(AclFilter())
        response = raise_if_error(await self._connection.ask("describe_acls", **match_all))
        bindings = []
        for resource in response.resources:
            bindings += [_parse_acl(resource, acl) for acl in resource.acls]
        return bindings

    async def add_acls(self, acls: Collection[AclBinding]) -> None:
        creations = [dict(zip(CREATION_FIELDS, acl, strict=True)) for acl in acls]
        response = await self._connection.ask("create_acls", creations=creations)
        for result in response.results:
            raise_if_error(result)

    async def remove_acls(self, acls: Collection[AclBinding]) -> None:
        filters = [_build_filter_fields(AclFilter(*acl)) for acl in acls]
        response = await self._connection.ask("delete_acls", filters=filters)
        for result in response.filter_results:
            raise_if_error(result)

    async def load_quotas(self) -> Quotas:
        response = raise_if_error(await self._connection.ask("describe_client_quotas"))
        quotas = {}
        for entry in response.entries:
            entity = build_entity({part.entity_type: part.entity_name for part in entry.entity})
            quotas[entity] = {quota.key: quota.value for quota in entry.values}
        return quotas

    async def change_quotas(self, entity: QuotaEntity, values: Mapping[str, float | None]) -> None:
        entity_parts = [
            {"entity_type": entity_type, "entity_name": name} for entity_type, name in get_entity_names(entity).items()
        ]
        operations = [
            {"key": key, "value": float(value or 0), "remove": value is None} for key, value in values.items()
        ]
        response = await self._connection.ask(
            "alter_client_quotas", entries=[{"entity": entity_parts, "ops": operations}]
        )
        raise_if_error(response.entries[0])


def _build_credential_change(name: str, mechanism: Mechanism, password: str | None) -> dict[str, Any]:
    """Return the fields of an AlterUserScramCredentials request that sets one password, or with None deletes it."""
    entry = {"name": name, "mechanism": mechanism}
    if password is None:
        return {"deletions": [entry]}
    salt = secrets.token_bytes(SALT_BYTES)
    salted_password = hashlib.pbkdf2_hmac(mechanism.hash_name, password.encode(), salt, ITERATIONS_NEW)
    return {"upsertions": [{**entry, "iterations": ITERATIONS_NEW, "salt": salt, "salted_password": salted_password}]}


def _parse_acl(resource: Any, acl: Any) -> AclBinding:
    """Combine a resource of a DescribeAcls response with one of its ACLs."""
    return AclBinding(
        resource_type=ResourceType(resource.resource_type),
        pattern_type=PatternType(resource.pattern_type),
        name=resource.resource_name,
        principal=acl.principal,
        host=acl.host,
        operation=Operation(acl.operation),
        permission=PermissionType(acl.permission_type),
    )


def _build_filter_fields(acl_filter: AclFilter) -> dict[str, Any]:
    """Return a filter as the fields of DescribeAcls and DeleteAcls."""
    return dict(zip(FILTER_FIELDS, acl_filter, strict=True))
