"""Changes of users, ACLs and quotas, as the audit log names them. A password or its hash never appears."""

from __future__ import annotations

from redbroker.security.acls import AclBinding
from redbroker.security.quotas import QuotaEntity
from redbroker.security.scram import Mechanism


def described(table: str, field: str, value: str | None) -> dict[str, str]:
    """Return the details of one change of a stored field. `value` is None if the field was removed."""
    removed = value is None
    kind, _, rest = field.partition(":")
    try:
        if table == "users":
            change = "remove password" if removed else "set password"
            return {"change": change, "user": rest, "mechanism": Mechanism(int(kind)).sasl_name}
        if table == "acls":
            return {"change": "remove ACL" if removed else "add ACL", "acl": str(AclBinding.unpack(field))}
        change = "remove quota" if value is None else f"set quota to {float(value):.15g}"
        return {"change": change, "quota": kind, "entity": str(QuotaEntity.unpack(rest))}
    except (ValueError, TypeError, LookupError):  # a newer version has stored it
        return {"change": f"{'remove from' if removed else 'change'} {table}", "field": field}
