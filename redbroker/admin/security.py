"""Reads and changes users, ACLs and quotas in Redis. `remote/security.py` does it through the Kafka port."""

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from redbroker.admin.cluster import ClusterSecurity
from redbroker.admin.users import build_password_fields, build_removal_fields
from redbroker.base.errors import KafkaError
from redbroker.security.acls import AclBinding, unpack_acls
from redbroker.security.changes import describe_change
from redbroker.security.quotas import QuotaEntity, Quotas, pack_quotas, unpack_quotas
from redbroker.security.users import unpack_users

if TYPE_CHECKING:
    from redbroker.admin.caller import Caller
    from redbroker.engine.metadata.security import Fields, Security
    from redbroker.security.scram import Mechanism


class StoredSecurity(ClusterSecurity):
    """The users, ACLs and quotas in Redis."""

    def __init__(self, stored: Security, caller: Caller) -> None:
        self._stored = stored
        self._caller = caller

    async def change(self, **tables: Fields) -> None:
        """Change the stored users, ACLs and quotas atomically, and write an audit line for each changed field.

        The keywords are `users`, `acls` and `quotas`. Each maps fields of that Redis hash to their new values, and None
        removes a field.
        """
        failure: KafkaError | None = None
        try:
            await self._stored.change(**tables)
        except KafkaError as error:
            failure = error
            raise
        finally:
            if not self._caller.is_audited_by_scripts:
                await self._write_audit_lines(tables, failure)

    async def _write_audit_lines(self, tables: Mapping[str, Fields], failure: KafkaError | None) -> None:
        """Log each changed field. After a `failure`, only if the change may be stored in spite of it."""
        for table, fields in tables.items():
            for field, value in fields.items():
                await self._caller.audit_change(**describe_change(table, field, value), failure=failure)

    async def load_users(self) -> dict[str, list[Mechanism]]:
        await self._stored.load()
        return {name: list(credentials) for name, credentials in unpack_users(self._stored.users).items()}

    async def set_password(self, name: str, password: str, mechanisms: Collection[Mechanism]) -> None:
        new_fields = build_password_fields(name, password, mechanisms)
        await self._stored.load()
        removed_fields = build_removal_fields(self._stored.users, [name])
        # Remove all old credentials of the user in the same change, so that the old password cannot stay valid.
        await self.change(users=removed_fields | new_fields)

    async def delete_users(self, names: Collection[str]) -> None:
        await self._stored.load()
        await self.change(users=build_removal_fields(self._stored.users, names))

    async def load_acls(self) -> list[AclBinding]:
        await self._stored.load()
        return [acl for acl in unpack_acls(self._stored.acls).values() if acl]  # None: this version cannot read it

    async def add_acls(self, acls: Collection[AclBinding]) -> None:
        # The name of the field is the whole ACL, so it needs no value.
        await self.change(acls={acl.pack(): "" for acl in acls})

    async def remove_acls(self, acls: Collection[AclBinding]) -> None:
        await self.change(acls={acl.pack(): None for acl in acls})  # None removes a field

    async def load_quotas(self) -> Quotas:
        await self._stored.load()
        return unpack_quotas(self._stored.quotas)

    async def change_quotas(self, entity: QuotaEntity, values: Mapping[str, float | None]) -> None:
        quotas = {(entity, key): value for key, value in values.items()}
        await self.change(quotas=pack_quotas(quotas))
