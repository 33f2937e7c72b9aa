"""Addresses of clients and servers, as listeners, ACLs and quotas compare them."""

import functools
from collections.abc import Collection
from ipaddress import IPv6Address, ip_address, ip_network
from urllib.parse import urlsplit

PRIVATE_DOMAINS = {"local", "internal"}
"""Domains that cannot be bought (RFC 6761, RFC 6762, ICANN's resolution 2024.07.29.06)."""
CONTAINER_HOSTS = {"host.docker.internal", "host.containers.internal"}
"""How Prometheus in a container of Docker Desktop or Podman reaches the loopback addresses of its machine."""
PROBES = frozenset({"/livez", "/readyz"})
"""Paths without a login or a check of the host, because a kubelet has no login. Their responses are a single word."""


def is_address(host: str) -> bool:
    """Return True for an IPv4 or IPv6 address, and False for a name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Return True if only processes of this machine can connect to a port on this host."""
    return host == "localhost" or (is_address(host) and ip_address(host).is_loopback)


@functools.lru_cache(1_024)
def normalize_address(host: str) -> str:
    """Return an IP address in its shortest form, because it can be written in several ways. Return a name as it is.

    A socket for IPv4 and IPv6 reports `::ffff:10.0.0.1` for the IPv4 address 10.0.0.1.
    """
    without_zone = host.partition("%")[0]  # an IPv6 address can end with an interface: fe80::1%eth0
    try:
        address = ip_address(without_zone)
    except ValueError:
        return host
    if isinstance(address, IPv6Address) and address.ipv4_mapped:
        return str(address.ipv4_mapped)
    return str(address)


def find_foreign_host(header: str, own_names: Collection[str] = (), *, only_here: bool = False) -> str:
    """Return the name in an HTTP Host header if it can belong to another web site, or else an empty string.

    This detects DNS rebinding: a site points its own name at the address of this machine, and the browser then lets the
    site read what this port serves. Only the Host header reveals that. For a malformed header, the result is "?".

    IP addresses, localhost and `own_names`, the other names of this machine, are always accepted. So are private names,
    which no web site can have: those without a dot, and those in `PRIVATE_DOMAINS`.

    Set `only_here` if only this machine can connect to the port. Then private names count as foreign, too: local users
    need no other name than localhost, and others in the local network could point a private name at this machine.
    """
    try:
        name = urlsplit(f"//{header}").hostname or ""
    except ValueError:
        return "?"
    name = name.removesuffix(".")
    top_domain = name.rpartition(".")[2]
    if top_domain in ("", "localhost") or is_address(name) or name in own_names:
        return ""
    is_private = "." not in name or top_domain in PRIVATE_DOMAINS
    if is_private and not only_here:
        return ""
    return name


def explain_refused_host(header: bytes, own_names: Collection[str] = ()) -> str:
    """Return why a request for metrics with this Host header is refused, or an empty string if it is accepted.

    This protects a port on a loopback address from web pages in a local browser (DNS rebinding). `own_names` has other
    names of this machine, which are accepted.
    """
    host = find_foreign_host(header.decode("latin-1"), {*own_names, *CONTAINER_HOSTS}, only_here=True)
    if not host:
        return ""
    return f"{host} can be the name of another web site, whose page could read this in a browser on this machine."


@functools.lru_cache(1_024)
def identify_machine(host: str) -> str:
    """Return what all addresses of a machine have in common: an IPv4 address, or the /64 network of an IPv6 address."""
    address = normalize_address(host)
    return str(ip_network((address, 64), strict=False)) if ":" in address else address
