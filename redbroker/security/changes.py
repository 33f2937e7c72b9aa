"""Changes of users, ACLs and quotas, as the audit log names them. A password or its hash never appears."""

from redbroker.security.acls import AclBinding
from redbroker.security.quotas import QuotaEntity
from redbroker.security.scram import Mechanism


def describe_change(table: str, field: str, value: str | None) -> dict[str, str]:
    """Return the details for the audit log of one changed field in the table `users`, `acls` or `quotas`.

    `value` is None if the field was removed.
    """
    try:
        if table == "users":
            mechanism_number, _, user = field.partition(":")
            mechanism = Mechanism(int(mechanism_number))
            change = "remove password" if value is None else "set password"
            return {"change": change, "user": user, "mechanism": mechanism.sasl_name}
        if table == "acls":
            change = "remove ACL" if value is None else "add ACL"
            return {"change": change, "acl": str(AclBinding.unpack(field))}
        # The table is "quotas".
        quota_key, _, packed_entity = field.partition(":")
        change = "remove quota" if value is None else f"set quota to {float(value):.15g}"
        return {"change": change, "quota": quota_key, "entity": str(QuotaEntity.unpack(packed_entity))}
    except ValueError, TypeError, LookupError:  # a newer version has stored the field in another format
        change = f"remove from {table}" if value is None else f"change {table}"
        return {"change": change, "field": field}
