"""The principal of a certificate is the name that Java gives it, changed by Kafka's mapping rules."""

import datetime
import json
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID
from hypothesis import given
from hypothesis import strategies as st

from redbroker.security.principals import NoPrincipalError, PrincipalRules, format_distinguished_name, read_subject
from redbroker.settings.config import SettingsError
from tests.support.repetitions import quick_examples

pytestmark = pytest.mark.slow

JAVA = json.loads((Path(__file__).parent / "java_names.json").read_text())
"""X.501 names (DER, in hex), and what `new X500Principal(der).getName()` of Java 25 returns for each."""

KEY = ed25519.Ed25519PrivateKey.generate()


def certificate(name: x509.Name) -> bytes:
    """A certificate with this subject, and another issuer."""
    day = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(x509.Name.from_rfc4514_string("CN=ca"))
    builder = builder.public_key(ec.generate_private_key(ec.SECP256R1()).public_key()).serial_number(2**100)
    signed = builder.not_valid_before(day).not_valid_after(day.replace(year=9999)).sign(KEY, None)
    return signed.public_bytes(Encoding.DER)


@pytest.mark.parametrize("der", JAVA)
def test_names_are_written_as_java_writes_them(der: str) -> None:
    assert format_distinguished_name(bytes.fromhex(der)) == JAVA[der]


@pytest.mark.parametrize("value", ["0c02fffe", "0c02c080", "0c03eda080", "1e02d800", "1e0100"])
def test_text_that_java_would_replace_is_rejected(value: str) -> None:
    """Java writes U+FFFD for each invalid byte. Certificates of different clients would become equal."""
    pair = bytes.fromhex("0603550403" + value)
    name = b"\x30%c\x31%c\x30%c%s" % (len(pair) + 4, len(pair) + 2, len(pair), pair)
    with pytest.raises(NoPrincipalError, match=r"CN .*not valid text"):
        format_distinguished_name(name)


TYPES = [NameOID.COMMON_NAME, NameOID.ORGANIZATION_NAME, NameOID.LOCALITY_NAME, NameOID.USER_ID]
ATTRIBUTES = st.builds(x509.NameAttribute, st.sampled_from(TYPES), st.text('a,+=\\"<>#; é日', min_size=1, max_size=9))


@quick_examples(20)
@given(st.lists(ATTRIBUTES, min_size=1, max_size=4))
def test_another_reader_of_rfc_2253_finds_the_same_subject(attributes: list[x509.NameAttribute]) -> None:
    name = x509.Name(attributes)
    written = read_subject(certificate(name))
    values = [(each.oid, each.value) for each in name]
    assert [(each.oid, each.value) for each in x509.Name.from_rfc4514_string(written)] == values


def test_bytes_that_are_no_certificate_have_no_subject() -> None:
    good = certificate(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "svc")]))
    assert read_subject(good) == "CN=svc"
    for bad in (b"", b"\x30\x00", good[:-1], good[:60]):
        with pytest.raises(NoPrincipalError, match="cannot be decoded"):
            read_subject(bad)


# --- mapping rules --------------------------------------------------------------------------------------------

DOCUMENTED = (
    "RULE:^CN=(.*?),OU=ServiceUsers.*$/$1/,"
    "RULE:^CN=(.*?),OU=(.*?),O=(.*?),L=(.*?),ST=(.*?),C=(.*?)$/$1@$2/L,"
    "RULE:^.*[Cc][Nn]=([a-zA-Z0-9.]*).*$/$1/L,"
    "DEFAULT"
)
"""The example of Kafka's documentation, with its results."""


@pytest.mark.parametrize(
    ("rules", "name", "principal"),
    [
        (DOCUMENTED, "CN=serviceuser,OU=ServiceUsers,O=Unknown,L=Unknown,ST=Unknown,C=Unknown", "User:serviceuser"),
        (DOCUMENTED, "CN=adminUser,OU=Admin,O=Unknown,L=Unknown,ST=Unknown,C=Unknown", "User:adminuser@admin"),
        (DOCUMENTED, "OU=x,CN=Some.One", "User:some.one"),
        (DOCUMENTED, "O=x", "User:O=x"),
        ("DEFAULT", "CN=svc,O=Acme", "User:CN=svc,O=Acme"),
        (" RULE:CN=(\\w+)/$1/U , DEFAULT", "CN=svc", "User:SVC"),
        ("RULE:CN=(a)|CN=b/x$1\\$1\\/y/", "CN=b", "User:x$1/y"),
        ("RULE:CN=a\\/b/c/", "CN=a/b", "User:c"),
        ("RULE:.*/all/", "CN=a", "User:all"),
    ],
)
def test_the_first_matching_rule_makes_the_principal(rules: str, name: str, principal: str) -> None:
    assert PrincipalRules(rules).map_to_principal(name) == principal


@pytest.mark.parametrize("name", ["CN=admin,O=Other", "O=Other,CN=admin", "CN=adminx", "CN=admin\n"])
def test_a_rule_must_match_the_whole_name(name: str) -> None:
    with pytest.raises(NoPrincipalError, match="no rule in tls_principal_mapping_rules"):
        PrincipalRules("RULE:CN=admin/admin/").map_to_principal(name)


@pytest.mark.parametrize(("rules", "name"), [("DEFAULT", ""), ("RULE:CN=(.*)/$1/,DEFAULT", "CN=")])
def test_an_empty_name_is_no_principal(rules: str, name: str) -> None:
    with pytest.raises(NoPrincipalError, match="empty name"):
        PrincipalRules(rules).map_to_principal(name)


@pytest.mark.parametrize(
    ("rules", "message"),
    [
        ("", "is not a rule"),
        ("DEFAULTS", "is not a rule"),
        ("DEFAULT,,", "is not a rule"),
        ("RULE:a/b", "is not a rule"),
        ("RULE:a/b/X", "is not a rule"),
        ("RULE:(a/b/", "not a valid RE2 pattern"),
        ("RULE:(?=a)a/b/", "not a valid RE2 pattern"),
        ("RULE:a/$1/", "the number of a group"),
        ("RULE:(a)/${name}/", "the number of a group"),
    ],
)
def test_an_invalid_rule_names_the_setting(rules: str, message: str) -> None:
    with pytest.raises(SettingsError, match=f"^tls_principal_mapping_rules: .*{message}"):
        PrincipalRules(rules)


def test_no_name_makes_a_rule_slow() -> None:
    with pytest.raises(NoPrincipalError):
        PrincipalRules("RULE:CN=(a+)+b/x/").map_to_principal("CN=" + "a" * 50_000)
