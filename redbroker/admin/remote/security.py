"""Users, ACLs and quotas, with Kafka's requests."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

from redbroker.admin.cluster import ClusterSecurity
from redbroker.base.errors import KafkaError
from redbroker.remote.brokers import checked, is_lost
from redbroker.security.acls import AclBinding, AclFilter, Operation, PatternType, PermissionType, ResourceType
from redbroker.security.quotas import QuotaEntity, Quotas, entity_of, names_of
from redbroker.security.scram import ITERATIONS_NEW, SALT_BYTES, Mechanism

if TYPE_CHECKING:
    from redbroker.admin.remote.connection import PortConnection


class PortSecurity(ClusterSecurity):
    """Those that the user may see."""

    def __init__(self, connection: PortConnection) -> None:
        self._connection = connection

    async def users(self) -> dict[str, list[Mechanism]]:
        found = checked(await self._connection.ask("describe_user_scram_credentials")).results
        return {each.user: [Mechanism(info.mechanism) for info in each.credential_infos] for each in found}

    async def set_password(self, name: str, password: str, mechanisms: Collection[Mechanism]) -> None:
        await self._change(name, (await self.users()).get(name, []), dict.fromkeys(mechanisms, password))

    async def delete_users(self, names: Collection[str]) -> None:
        """Delete users. The one who is logged in is the last, because this ends its connection."""
        users = await self.users()
        for name in sorted({*names}, key=lambda name: name == self._connection.brokers.target.user):
            await self._change(name, users.get(name, []), {})

    async def _change(self, name: str, old: Collection[Mechanism], new: Mapping[Mechanism, str]) -> None:
        """As in Kafka, a request changes one mechanism of a user. That of this login is the last one."""
        login = self._connection.brokers.target
        mechanisms = sorted({*old, *new}, key=lambda each: (each.sasl_name == login.mechanism, each in old, -each))
        for done, each in enumerate(mechanisms):
            entry: dict[str, Any] = {"name": name, "mechanism": each}
            if each in new:
                salt = secrets.token_bytes(SALT_BYTES)
                salted = hashlib.pbkdf2_hmac(each.hash_name, new[each].encode(), salt, ITERATIONS_NEW)
                entry |= {"iterations": ITERATIONS_NEW, "salt": salt, "salted_password": salted}
            change = {"upsertions" if each in new else "deletions": [entry]}
            try:
                checked((await self._connection.ask_once("alter_user_scram_credentials", **change)).results[0])
            except KafkaError as error:
                own = name == login.user and each is mechanisms[-1]  # the worker closes the connection at once
                if own and is_lost(error) and await self._connection.has_lost_login():
                    return
                if done:
                    error.add_note(f"{name} may still have the old password for {each.sasl_name}: repeat the command.")
                raise

    async def acls(self) -> list[AclBinding]:
        return [
            AclBinding(
                ResourceType(each.resource_type),
                PatternType(each.pattern_type),
                each.resource_name,
                acl.principal,
                acl.host,
                Operation(acl.operation),
                PermissionType(acl.permission_type),
            )
            for each in checked(await self._connection.ask("describe_acls", **_filter(AclFilter()))).resources
            for acl in each.acls
        ]

    async def add_acls(self, acls: Collection[AclBinding]) -> None:
        names = ("resource_type", "resource_pattern_type", "resource_name", "principal", "host", "operation")
        creations = [dict(zip((*names, "permission_type"), each, strict=True)) for each in acls]
        for result in (await self._connection.ask("create_acls", creations=creations)).results:
            checked(result)

    async def remove_acls(self, acls: Collection[AclBinding]) -> None:
        filters = [_filter(AclFilter(*each)) for each in acls]
        for result in (await self._connection.ask("delete_acls", filters=filters)).filter_results:
            checked(result)

    async def quotas(self) -> Quotas:
        return {
            entity_of({part.entity_type: part.entity_name for part in each.entity}): {
                value.key: value.value for value in each.values
            }
            for each in checked(await self._connection.ask("describe_client_quotas")).entries
        }

    async def change_quotas(self, entity: QuotaEntity, values: Mapping[str, float | None]) -> None:
        entry = {
            "entity": [{"entity_type": kind, "entity_name": name} for kind, name in names_of(entity).items()],
            "ops": [{"key": key, "value": float(value or 0), "remove": value is None} for key, value in values.items()],
        }
        checked((await self._connection.ask("alter_client_quotas", entries=[entry])).entries[0])


def _filter(wanted: AclFilter) -> dict[str, Any]:
    names = ("resource_type", "pattern_type", "resource_name", "principal", "host")
    return dict(zip([*(f"{name}_filter" for name in names), "operation", "permission_type"], wanted, strict=True))
