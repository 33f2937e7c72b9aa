"""Addresses of clients and servers, as listeners, ACLs and quotas compare them."""

from __future__ import annotations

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
    without_zone = host.partition("%")[0]
    try:
        address = ip_address(without_zone)
    except ValueError:
        return host
    if isinstance(address, IPv6Address) and address.ipv4_mapped:
        return str(address.ipv4_mapped)
    return str(address)


def find_foreign_host(header: str, own_names: Collection[str] = (), *, only_here: bool = False) -> str:
    """Return the name in an HTTP header Host if it can belong to another web site, or else an empty string.

    With DNS rebinding, a site gives its own name the address of this machine. The browser then lets the site read what
    this port serves. Only the header shows this. For a malformed header, the result is "?".

    Addresses, localhost, names without a dot, and those in `PRIVATE_DOMAINS` cannot be foreign. `own_names` has
    other names of this machine.

    Set `only_here` if only this machine can connect. Then names without a dot and private names are foreign, too: its
    users need no other name than localhost, but its network can give the address of this machine to each private name.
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
    """Return why a port on a loopback address refuses its metrics for this header Host, or else an empty string.

    `own_names` has other names of this machine, which are accepted.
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
