"""Reads and changes users, ACLs and quotas, in Redis or through the Kafka port."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from redbroker.admin.cluster import is_port
from redbroker.admin.users import password_fields, removed_fields
from redbroker.security.acls import AclBinding, unpack_acls
from redbroker.security.quotas import QuotaEntity, Quotas, pack_quotas, unpack_quotas
from redbroker.security.users import users_of

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.remote.security import PortSecurity
    from redbroker.engine.metadata.security import Security
    from redbroker.security.scram import Mechanism


def security_of(cluster: Cluster) -> StoredSecurity | PortSecurity:
    """The users, ACLs and quotas of a cluster."""
    if is_port(cluster):
        from redbroker.admin.remote.security import PortSecurity

        return PortSecurity(cluster.connection)
    return StoredSecurity(cluster.security)


class StoredSecurity:
    """Those in Redis."""

    def __init__(self, stored: Security) -> None:
        self._stored = stored

    async def users(self) -> dict[str, list[Mechanism]]:
        """The users with their mechanisms."""
        await self._stored.load()
        return {name: [*credentials] for name, credentials in users_of(self._stored.users).items()}

    async def set_password(self, name: str, password: str, mechanisms: Collection[Mechanism]) -> None:
        """Give a user this password for these mechanisms, and none for the others."""
        fields = password_fields(name, password, mechanisms)
        await self._stored.load()
        await self._stored.change(users=removed_fields(self._stored.users, [name]) | fields)

    async def delete_users(self, names: Collection[str]) -> None:
        """Delete users."""
        await self._stored.load()
        await self._stored.change(users=removed_fields(self._stored.users, names))

    async def acls(self) -> list[AclBinding]:
        """All ACLs that this version can read."""
        await self._stored.load()
        return [acl for acl in unpack_acls(self._stored.acls).values() if acl]

    async def add_acls(self, acls: Collection[AclBinding]) -> None:
        """Add ACLs."""
        await self._stored.change(acls={acl.pack(): "" for acl in acls})

    async def remove_acls(self, acls: Collection[AclBinding]) -> None:
        """Remove exactly these ACLs."""
        await self._stored.change(acls={acl.pack(): None for acl in acls})

    async def quotas(self) -> Quotas:
        """All quotas."""
        await self._stored.load()
        return unpack_quotas(self._stored.quotas)

    async def change_quotas(self, entity: QuotaEntity, values: Mapping[str, float | None]) -> None:
        """Set quotas of an entity. None removes one."""
        await self._stored.change(quotas=pack_quotas({(entity, key): value for key, value in values.items()}))
