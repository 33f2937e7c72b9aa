"""Checks and normalises the values of single settings, such as URLs, addresses and lists of users.

`config.py` passes these functions to its fields. They raise ValueError with only the reason.
"""

import re

NEXT_URL = re.compile(r",\s*(?=https?://)", re.IGNORECASE)
REGISTRY_URL = re.compile(r"https?://(\S*@)?([\w.-]+|\[[\da-f:.]+\])(:\d{1,5})?(/[^\s?#]*)?", re.IGNORECASE)
SASL_MECHANISMS = ("SCRAM-SHA-512", "SCRAM-SHA-256", "PLAIN", "OAUTHBEARER")


def check_key_prefix(value: str) -> str:
    """Return a key prefix unchanged. Raises ValueError if it ends with `-security`.

    A cluster stores its users and ACLs under its own prefix plus `-security`, so such a prefix could collide with the
    keys of another cluster.
    """
    if value.endswith("-security"):
        raise ValueError("it must not end with -security, because users and ACLs have such keys")
    return value


def normalise_url(value: str) -> str:
    """Strip a URL, and put its scheme in lower case: `Redis://host` becomes `redis://host`."""
    scheme, colon, rest = value.strip().partition(":")
    return scheme.lower() + colon + rest


def parse_registry_url(value: str) -> str:
    """Return the normalised URL of a schema registry. Raises ValueError if it has another form.

    The HTTP client would repeat the wrong part in its error, and that may be the password.
    """
    url = normalise_url(value)
    if not re.fullmatch(r"https?://\S+(, +https?://\S+)*|mock://\S*", url):
        raise ValueError("expected a URL that begins with http:// or https://, or mock:// for a registry in memory")
    if not url.startswith("mock://") and not all(map(REGISTRY_URL.fullmatch, NEXT_URL.split(url))):
        raise ValueError("expected https://USER:PASSWORD@HOST:PORT/PATH, in which only the host is required")
    return url


def parse_host(value: str) -> str:
    """Return a host to listen on, without the brackets of IPv6.

    Raises ValueError if it has a port, which would otherwise be resolved as a part of the host name.
    """
    if value.count(":") == 1 or "/" in value:
        raise ValueError("expected an address without a port, such as 0.0.0.0; the port is another setting")
    return value.strip("[]")


def parse_mechanism(value: str) -> str:
    """Return the name of a SASL mechanism in upper case. Raises ValueError if it is not supported."""
    name = value.strip().upper()
    if name not in SASL_MECHANISMS:
        raise ValueError("expected SCRAM-SHA-512, SCRAM-SHA-256, PLAIN or OAUTHBEARER")
    return name


def split_names(value: str) -> list[str]:
    """Split a string with names of users and certificates: `alice,bob` or `alice;CN=operator,O=Acme`.

    Semicolons and line breaks always separate names. Commas do so only if the string has no semicolon, and never in the
    name of a certificate, which is recognized by its `=`. Raises ValueError if only a comma separates a user's name
    from that of a certificate.
    """
    names = []
    has_semicolon = ";" in value
    for entry in re.split(r"[;\n]+", value):
        parts = [part for part in re.split(r"(?<!\\),", entry) if part.strip()]  # at commas that are not escaped
        attributes = [part for part in parts if "=" in part]
        mixes_users_and_certificates = 0 < len(attributes) < len(parts)
        if mixes_users_and_certificates:
            raise ValueError("the names of certificates contain commas, so write ; between names, and \\, in a name")
        if attributes or has_semicolon:
            names.append(entry)
        else:
            names.extend(parts)
    return [name.strip() for name in names if name.strip()]


def split_listeners(value: str) -> list[str]:
    """Split a string with listeners at whitespace, at semicolons, and at commas before `NAME=PROTOCOL://`.

    Other commas begin the options of a listener. Whitespace around commas is ignored.
    """
    compact = ",".join(part.strip() for part in value.split(","))
    listeners = re.split(r"[\s;]+|,(?=[\w-]+=\w+://)", compact)
    return [listener for listener in listeners if listener]


def to_principals(users: tuple[str, ...]) -> tuple[str, ...]:
    """Convert names of users to principals: `alice` and `user:alice` both become `User:alice`."""
    principals = []
    for user in users:
        name = re.sub("^user:", "", user.strip(), flags=re.IGNORECASE).strip()
        principals.append(f"User:{name}")
    return tuple(principals)
