"""The principal of a client certificate: its subject as Java writes it, changed by mapping rules.

ACLs contain these names. They must equal those of Apache Kafka, which are Java's `X500Principal.getName()` (RFC 2253):
`CN=svc,O=Acme,C=DE`, with the last part of the certificate first.
"""

from __future__ import annotations

import re

import re2
from cryptography import x509

from redbroker.settings.config import SettingsError

KEYWORDS = {
    "2.5.4.3": "CN",
    "2.5.4.6": "C",
    "2.5.4.7": "L",
    "2.5.4.8": "ST",
    "2.5.4.9": "STREET",
    "2.5.4.10": "O",
    "2.5.4.11": "OU",
    "0.9.2342.19200300.100.1.1": "UID",
    "0.9.2342.19200300.100.1.25": "DC",
}
"""The types that have a name in RFC 2253. Java writes all others as numbers, and their values in hex."""

ENCODINGS = {0x0C: "utf-8", 0x13: "latin-1", 0x14: "latin-1", 0x16: "latin-1", 0x1B: "latin-1", 0x1E: "utf-16-be"}
"""How Java decodes UTF8String, PrintableString, T61String, IA5String, GeneralString and BMPString."""

RULE = re.compile(r"\s*(?:(DEFAULT)|RULE:((?:\\.|[^\\/])*)/((?:\\.|[^\\/])*)/([LU]?))\s*(?:,|\Z)", re.DOTALL)
REPLACEMENT = re.compile(r"\\(.)|\$(\d+)|([^\\$]+)", re.DOTALL)
PATTERN_BYTES_MAX = 1_048_576


class NoPrincipalError(ValueError):
    """A certificate has no principal; the message has the reason."""


def subject(certificate: bytes) -> str:
    """Return the subject of a certificate (DER) as Java writes it. Raises `NoPrincipalError` if that is impossible."""
    try:
        parts = _values(x509.load_der_x509_certificate(certificate).tbs_certificate_bytes)
    except ValueError as wrong:
        raise NoPrincipalError(f"the client certificate cannot be decoded: {wrong}") from None
    # RFC 5280, 4.1: [0] version (optional), serial number, signature, issuer, validity, subject, …
    return distinguished_name(parts[5 if parts[0][0] == 0xA0 else 4])


def distinguished_name(name: bytes) -> str:
    """Return an X.501 name (DER) as Java writes it. Raises `NoPrincipalError` if a text is not valid in its encoding.

    Java replaces invalid bytes, so that different names become equal.
    """
    relative_names = [_values(each) for each in _values(name)]
    return ",".join("+".join(map(_attribute, each)) for each in reversed(relative_names))


def _attribute(attribute: bytes) -> str:
    _, identifier, value = _split(_split(attribute)[1])
    number = _dotted(identifier)
    keyword = KEYWORDS.get(number)
    if keyword is None or value[0] not in ENCODINGS:
        return f"{keyword or number}=#{value.hex()}"
    try:
        return f"{keyword}={_escaped(_split(value)[1].decode(ENCODINGS[value[0]]))}"
    except UnicodeDecodeError:
        raise NoPrincipalError(f"{keyword} in the subject of the client certificate is not valid text") from None


def _escaped(text: str) -> str:
    """Escape as Java does: special characters everywhere, and spaces (and CR) at both ends."""
    text = "".join("\\" + each if each in ',=+<>#;"\\' else each for each in text).replace("\0", "\\00")
    start = text.lstrip(" \r")
    middle = start.rstrip(" \r")
    ends = text[: len(text) - len(start)], start[len(middle) :]
    before, after = ("".join("\\" + each for each in end) for end in ends)
    return before + middle + after


# --- DER: `x509` has already checked the structure of the certificate -----------------------------------------


def _split(der: bytes) -> tuple[int, bytes, bytes]:
    """Return the tag and the content of the first value, and the bytes behind it."""
    length = der[1]
    begin = 2
    if length & 0x80:
        begin += length & 0x7F
        length = int.from_bytes(der[2:begin])
    return der[0], der[begin : begin + length], der[begin + length :]


def _values(der: bytes) -> list[bytes]:
    """Return the values inside a SEQUENCE or SET, each with its tag and length."""
    values = []
    rest = _split(der)[1]
    while rest:
        after = _split(rest)[2]
        values.append(rest[: len(rest) - len(after)])
        rest = after
    return values


def _dotted(identifier: bytes) -> str:
    """Return an object identifier as numbers with dots (X.690, 8.19)."""
    numbers = []
    number = 0
    for byte in identifier:
        number = number << 7 | byte & 0x7F
        if not byte & 0x80:
            numbers.append(number)
            number = 0
    first = min(numbers[0] // 40, 2)
    return ".".join(map(str, [first, numbers[0] - 40 * first, *numbers[1:]]))


# --- mapping rules --------------------------------------------------------------------------------------------


class PrincipalRules:
    """Kafka's `ssl.principal.mapping.rules`: `RULE:pattern/replacement/[LU]` and `DEFAULT`, separated by commas.

    The first rule whose pattern matches the whole name returns the new name. `$1` in the replacement is the first group
    of the pattern. `L` and `U` change the result to lower or upper case. `DEFAULT` keeps the name. Patterns are RE2's,
    so that no name can make them slow. Raises `SettingsError` for an invalid rule.

    Kafka replaces each match inside the name, so that `.*` is replaced twice. Here, a replacement is used once. Kafka
    also accepts empty names and groups that the pattern does not have.
    """

    def __init__(self, rules: str) -> None:
        self._rules: list[_Rule | None] = []
        position = 0
        while position < len(rules) or not self._rules:
            found = RULE.match(rules, position)
            if not found:
                raise SettingsError(
                    f"tls_principal_mapping_rules: {rules[position:][:100].strip()!r} is not a rule; write"
                    " RULE:pattern/replacement/, RULE:pattern/replacement/L (or U), or DEFAULT."
                )
            default, pattern, replacement, case = found.groups()
            self._rules.append(None if default else _Rule(pattern, replacement, case))
            position = found.end()

    def principal(self, name: str) -> str:
        """Return the principal `User:…` of a certificate with this subject. Raises `NoPrincipalError` if none."""
        for rule in self._rules:
            mapped = rule.apply(name) if rule else name
            if mapped:
                return f"User:{mapped}"
            if mapped is not None:
                raise NoPrincipalError("the client certificate has no subject, or a rule maps it to an empty name")
        raise NoPrincipalError(f"no rule in tls_principal_mapping_rules matches the whole subject {name[:200]!r}")


class _Rule:
    """One `RULE:…`. The replacement is a list of texts and group numbers."""

    def __init__(self, pattern: str, replacement: str, case: str) -> None:
        options = re2.Options()
        options.log_errors = False
        options.max_mem = PATTERN_BYTES_MAX
        try:
            self._pattern = re2.compile(pattern, options)
        except re2.error as wrong:
            why = wrong.args[0].decode(errors="replace") if wrong.args else "?"
            raise SettingsError(
                f"tls_principal_mapping_rules: {pattern!r} is not a valid RE2 pattern: {why}."
            ) from None
        self._parts: list[str | int] = []
        position = 0
        while position < len(replacement):
            found = REPLACEMENT.match(replacement, position)
            if not found or int(found[2] or 0) > self._pattern.groups:
                raise SettingsError(
                    f"tls_principal_mapping_rules: in {replacement!r}, each $ needs the number of a group of"
                    rf" {pattern!r}; write \$ for the character."
                )
            self._parts.append(int(found[2]) if found[2] else found[1] or found[3])
            position = found.end()
        self._case = {"L": str.lower, "U": str.upper}.get(case, str)

    def apply(self, name: str) -> str | None:
        """Return the new name, or None if the pattern does not match the whole name."""
        found = self._pattern.fullmatch(name)
        if not found:
            return None
        return self._case("".join(part if isinstance(part, str) else found[part] or "" for part in self._parts))
