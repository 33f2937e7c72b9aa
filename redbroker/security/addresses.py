"""Addresses of clients and servers, as listeners, ACLs and quotas compare them."""

from __future__ import annotations

import functools
from collections.abc import Collection
from ipaddress import IPv6Address, ip_address, ip_network
from urllib.parse import urlsplit

PRIVATE = {"local", "internal"}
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
def normal_address(host: str) -> str:
    """Return an address in its shortest form, because one address has several texts. Return other text as it is.

    A socket for IPv4 and IPv6 reports `::ffff:10.0.0.1` for the IPv4 address 10.0.0.1.
    """
    try:
        address = ip_address(host.partition("%")[0])
    except ValueError:
        return host
    return str((address.ipv4_mapped if isinstance(address, IPv6Address) else None) or address)


def foreign_host(header: str, own: Collection[str] = (), *, only_here: bool = False) -> str:
    """Return the name in an HTTP header Host if it can belong to another web site, or else an empty text.

    With DNS rebinding, a site gives its own name the address of this machine. The browser then lets the site read what
    this port serves. Only the header shows this.

    Addresses, names without a dot, and those in PRIVATE cannot be foreign. `own` has other names of this machine.

    `only_here`: only this machine can connect. Then its users need no other name than localhost, but the network that
    it is in can give the address of this machine to each private name.
    """
    try:
        name = (urlsplit(f"//{header}").hostname or "").removesuffix(".")
    except ValueError:
        return "?"
    domain = name.rpartition(".")[2]
    private = domain in ("", "localhost") or (not only_here and (domain == name or domain in PRIVATE))
    return "" if private or is_address(name) or name in own else name


def loopback_refusal(header: bytes, own: Collection[str] = ()) -> str:
    """Return why a port on a loopback address has no metrics for this header Host, or else an empty text."""
    host = foreign_host(header.decode("latin-1"), {*own, *CONTAINER_HOSTS}, only_here=True)
    danger = "can be the name of another web site, whose page could read this in a browser on this machine"
    return host and f"{host} {danger}."


@functools.lru_cache(1_024)
def machine_of(host: str) -> str:
    """Return what all addresses of a machine have in common: an IPv4 address, or the /64 network of an IPv6 address."""
    address = normal_address(host)
    return str(ip_network((address, 64), strict=False)) if ":" in address else address
