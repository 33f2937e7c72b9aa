"""The principal of a client certificate: its subject as Java writes it, changed by mapping rules.

ACLs contain these names. They must equal those of Apache Kafka, which are Java's `X500Principal.getName()` (RFC 2253):
`CN=svc,O=Acme,C=DE`, with the last part of the certificate first.
"""

import re
import time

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
REPLACEMENT_PART = re.compile(r"\\(?P<escaped>.)|\$(?P<group>\d+)|(?P<literal>[^\\$]+)", re.DOTALL)
"""An escaped character, the number of a group, or other characters."""
PATTERN_BYTES_MAX = 1_048_576
VERSION_TAG = 0xA0
"""The DER tag of the optional first field of a certificate."""
SPECIAL_CHARACTERS = ',=+<>#;"\\'
"""Java escapes these everywhere in a name."""


class NoPrincipalError(ValueError):
    """A certificate has no principal; the message has the reason."""


def read_subject(certificate: bytes) -> str:
    """Return the subject of a certificate (DER) as Java writes it.

    Raises `NoPrincipalError` if that is impossible, or if the certificate has expired. TLS 1.2 does not check the date
    again when a client resumes a session, and Python cannot turn that off.
    """
    try:
        decoded = x509.load_der_x509_certificate(certificate)
        fields = _split_sequence(decoded.tbs_certificate_bytes)
        expiry = decoded.not_valid_after_utc
    except ValueError as error:
        raise NoPrincipalError(f"the client certificate cannot be decoded: {error}") from None
    if expiry.timestamp() < time.time():
        raise NoPrincipalError(f"the client certificate has expired on {expiry:%Y-%m-%d}; fix: renew it")
    # RFC 5280, 4.1: [0] version (optional), serial number, signature, issuer, validity, subject, …
    first_field_tag = fields[0][0]
    has_version = first_field_tag == VERSION_TAG
    subject = fields[5] if has_version else fields[4]
    return format_distinguished_name(subject)


def format_distinguished_name(name: bytes) -> str:
    """Return an X.501 name (DER) as Java writes it, for example `CN=svc,O=Acme,C=DE`.

    Raises `NoPrincipalError` if a string is not valid in its encoding. Java replaces invalid bytes instead, so that
    different names become equal.
    """
    parts = []
    for relative_name in reversed(_split_sequence(name)):
        attributes = [_format_attribute(attribute) for attribute in _split_sequence(relative_name)]
        parts.append("+".join(attributes))
    return ",".join(parts)


def _format_attribute(attribute: bytes) -> str:
    """Return one attribute of an X.501 name (DER) as Java writes it, for example `CN=svc`.

    If the attribute's type or the encoding of its value is unknown, the value is written as `#` and hex digits.
    """
    content, _ = _read_value(attribute)
    encoded_identifier, value = _read_value(content)
    identifier = _format_identifier(encoded_identifier)
    keyword = KEYWORDS.get(identifier)
    value_tag = value[0]  # the first byte of a DER value says which type it has
    encoding = ENCODINGS.get(value_tag)
    if keyword is None or encoding is None:
        return f"{keyword or identifier}=#{value.hex()}"
    encoded_string, _ = _read_value(value)
    try:
        string = encoded_string.decode(encoding)
    except UnicodeDecodeError:
        raise NoPrincipalError(f"{keyword} in the subject of the client certificate is not valid text") from None
    return f"{keyword}={_escape(string)}"


def _escape(string: str) -> str:
    """Escape as Java does: special characters everywhere, and spaces (and CR) at both ends."""
    string = "".join("\\" + char if char in SPECIAL_CHARACTERS else char for char in string)
    string = string.replace("\0", "\\00")
    middle = string.strip(" \r")
    start = len(string) - len(string.lstrip(" \r"))
    end = start + len(middle)
    leading = "".join("\\" + char for char in string[:start])
    trailing = "".join("\\" + char for char in string[end:])
    return leading + middle + trailing


# --- DER: `x509` has already checked the structure of the certificate -----------------------------------------


def _read_value(der: bytes) -> tuple[bytes, bytes]:
    """Return the content of the first DER value, without its tag and length, and the bytes behind this value."""
    length = der[1]  # byte 0 is the tag
    start = 2
    if length & 0x80:  # the long form: the other bits say how many bytes the length has
        start += length & 0x7F
        length = int.from_bytes(der[2:start])
    end = start + length
    return der[start:end], der[end:]


def _split_sequence(der: bytes) -> list[bytes]:
    """Return the values inside a DER SEQUENCE or SET, each with its tag and length."""
    values = []
    unread, _ = _read_value(der)
    while unread:
        _, following = _read_value(unread)
        values.append(unread[: len(unread) - len(following)])
        unread = following
    return values


def _format_identifier(identifier: bytes) -> str:
    """Return an object identifier as numbers with dots, for example `2.5.4.3` (X.690, 8.19)."""
    numbers = []
    number = 0
    for byte in identifier:  # each byte has 7 bits of a number; its high bit says that more bytes follow
        number = (number << 7) | (byte & 0x7F)
        is_last_byte = not byte & 0x80
        if is_last_byte:
            numbers.append(number)
            number = 0
    # The first two numbers are encoded as one: 40 * first + second.
    first = min(numbers[0] // 40, 2)
    second = numbers[0] - 40 * first
    return ".".join(map(str, [first, second, *numbers[1:]]))


# --- mapping rules --------------------------------------------------------------------------------------------


class PrincipalRules:
    """Kafka's `ssl.principal.mapping.rules`: `RULE:pattern/replacement/[LU]` and `DEFAULT`, separated by commas.

    The first rule whose pattern matches the whole name returns the new name. `$1` in the replacement is the first group
    of the pattern. `L` and `U` change the result to lower or upper case. `DEFAULT` keeps the name. Patterns are RE2's,
    so that no name can make them slow. Raises `SettingsError` for an invalid rule.

    This differs from Kafka in two ways. Kafka replaces each match inside the name, so with the pattern `.*` it inserts
    the replacement twice; here it is inserted once. And Kafka accepts an empty result, and references to groups that
    the pattern does not have.
    """

    def __init__(self, rules: str) -> None:
        self._rules: list[_Rule | None] = []  # None is DEFAULT
        position = 0
        while position < len(rules) or not self._rules:  # at least once, so that an empty string is rejected
            match = RULE.match(rules, position)
            if not match:
                raise SettingsError(
                    f"tls_principal_mapping_rules: {rules[position:][:100].strip()!r} is not a rule; write"
                    " RULE:pattern/replacement/, RULE:pattern/replacement/L (or U), or DEFAULT."
                )
            default, pattern, replacement, case = match.groups()
            self._rules.append(None if default else _Rule(pattern, replacement, case))
            position = match.end()

    def map_to_principal(self, subject: str) -> str:
        """Return the principal `User:…` for the subject of a certificate, by the first rule that matches.

        Raises `NoPrincipalError` if no rule matches, or if the result is empty.
        """
        for rule in self._rules:
            name = subject if rule is None else rule.apply(subject)
            if name is None:
                continue
            if not name:
                raise NoPrincipalError("the client certificate has no subject, or a rule maps it to an empty name")
            return f"User:{name}"
        raise NoPrincipalError(f"no rule in tls_principal_mapping_rules matches the whole subject {subject[:200]!r}")


class _Rule:
    """One `RULE:pattern/replacement/case`. The constructor raises `SettingsError` if it is invalid."""

    def __init__(self, pattern: str, replacement: str, case: str) -> None:
        options = re2.Options()
        options.log_errors = False
        options.max_mem = PATTERN_BYTES_MAX
        try:
            self._pattern = re2.compile(pattern, options)
        except re2.error as error:
            reason = error.args[0].decode(errors="replace") if error.args else "?"
            raise SettingsError(
                f"tls_principal_mapping_rules: {pattern!r} is not a valid RE2 pattern: {reason}."
            ) from None
        self._replacement_parts = _parse_replacement(replacement, pattern, self._pattern.groups)
        self._change_case = {"L": str.lower, "U": str.upper}.get(case, str)  # `str` changes nothing

    def apply(self, name: str) -> str | None:
        """Return the new name, or None if the pattern does not match the whole name."""
        match = self._pattern.fullmatch(name)
        if not match:
            return None
        new_name = ""
        for part in self._replacement_parts:
            if isinstance(part, str):
                new_name += part
            else:  # the number of a group, which is None if it has not taken part in the match
                new_name += match[part] or ""
        return self._change_case(new_name)


def _parse_replacement(replacement: str, pattern: str, group_count: int) -> list[str | int]:
    """Split the replacement of a rule into literal strings and the numbers of groups: `$1-x` is `[1, "-x"]`.

    Raises `SettingsError` if it is malformed, or refers to a group that `pattern` does not have.
    """
    parts: list[str | int] = []
    position = 0
    while position < len(replacement):
        match = REPLACEMENT_PART.match(replacement, position)
        if not match or int(match["group"] or 0) > group_count:
            raise SettingsError(
                f"tls_principal_mapping_rules: in {replacement!r}, each $ needs the number of a group of"
                rf" {pattern!r}; write \$ for the character."
            )
        if match["group"]:
            parts.append(int(match["group"]))
        else:
            parts.append(match["escaped"] or match["literal"])
        position = match.end()
    return parts
