"""The settings of a process: names, defaults, limits and descriptions, and how they are read.

Set `storage_url` with the flag `--storage-url` (some commands have shorter flags), the environment variable
`REDBROKER_STORAGE_URL`, or the line `storage_url = "…"` in the TOML file that `REDBROKER_CONFIG` names. Names end with
their unit (`_ms`, `_bytes`).
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar, Literal

from redbroker.base.errors import suggest_similar_name
from redbroker.base.secret import Secret, cut_url, hide_locals
from redbroker.base.text_files import NotUtf8Error, clean_env_value, decode_text
from redbroker.settings import parsers
from redbroker.settings.cluster_rules import ClusterRules
from redbroker.settings.fields import Field, collect_fields, field
from redbroker.settings.inner_limits import InnerLimits

ENV_PREFIX = "REDBROKER_"

SERVICE_LINK = re.compile(
    r"""REDBROKER_ (\w+_)? (
        SERVICE_HOST=[\d.a-f:]+ | SERVICE_PORT(_\w+)?=\d+ | PORT(_\d+_(TCP|UDP|SCTP))?=(tcp|udp|sctp)://\S+:\d+
        | PORT_\d+_(TCP|UDP|SCTP)_(PROTO=(tcp|udp|sctp) | PORT=\d+ | ADDR=[\d.a-f:]+)
    )""",
    re.VERBOSE | re.ASCII,
)
"""Variables that Kubernetes adds to every pod if a Service has a name like `redbroker`. They are not settings."""


WORKERS_ONLY = frozenset(
    {
        "host", "port", "advertise", "listeners", "rack", "workers",
        "allow_anonymous", "tls_cert_file", "tls_key_file", "tls_client_ca_file", "tls_principal_mapping_rules",
        "http_port", "http_host", "http_users_file", "http_tokens_file", "http_allow_anonymous",
        "http_tls", "http_client_subjects", "console",
        "frame_bytes_max", "control_frame_bytes_max", "frame_bytes_in_flight_max",
        "connections_max", "requests_in_flight_max", "idle_connection_ms", "stalled_connection_ms",
        "recent_bytes_max", "fetch_bytes_max", "fetch_wait_ms_max", "fetch_sessions_max", "share_sessions_max",
        "drain_ms",
        "metrics_age_ms", "metrics_timeout_ms", "metrics_topics_max", "metrics_partitions_max", "metrics_groups_max",
        "metrics_kafka_names", "log_format", "log_level", "oauth_jwks_url", "oauth_tls_ca_file",
        "oauth_issuer", "oauth_audience", "oauth_principal_claim", "oauth_clock_skew_ms",
        "acls", "super_users", "allow_everyone_if_no_acl_found", "audit_allowed_requests",
        "group_share_renewals",
        "sasl_secrets_without_tls", "login_timeout_ms", "connections_max_reauth_ms", "copy_timeout_ms",
        "tier_url", "tier_object_bytes", "tier_upload_ms", "tier_cache_bytes",
    }
)  # fmt: skip
"""Settings that only workers and voters use. The SDK uses the others, too, except `COMMANDS_ONLY`."""
COMMANDS_ONLY = frozenset({"bootstrap_server"})
REMOVED_SETTINGS = {
    "strict": "a Redis that is known to lose data is always refused, unless you set storage_disposable=true; fix:"
    " remove it. To stop a deploy at any other risk, run `redbroker doctor` before it",
}
"""The advice for a user who still sets one of them."""


class SettingsError(ValueError):
    """A setting is unknown or has a wrong value; the message names it."""


def parse_host_and_port(address: object) -> tuple[str, int]:
    """Split `HOST:PORT` or `[IPV6]:PORT` into host and port. Raises ValueError for anything else."""
    match = isinstance(address, str) and re.fullmatch(r"(?:\[([\w:.%]+)\]|([\w.-]+)):([0-9]{1,5})", address.strip())
    if match:
        ipv6_host, host, port = match.groups()
        if int(port) <= 65535:
            return ipv6_host or host, int(port)
    raise ValueError("expected HOST:PORT, such as 0.0.0.0:8080, or 127.0.0.1:8080 for this machine only")


def _check_address(value: str) -> str:
    """Return the value unchanged. Raises ValueError if it is not `HOST:PORT`."""
    parse_host_and_port(value)
    return value


class NotGiven(str):
    """A string that is a setting's default. `isinstance` shows that the user has not set it, even to the same value."""


class NotGivenNumber(int):
    """A number that is a setting's default. `isinstance` shows that the user has not set it, even to the same value."""


class Settings(ClusterRules, InnerLimits):
    """The settings of a worker and of the engine. A setting with `repr=False` can contain a secret: it is not shown.

    `model_fields`, `model_copy` and `model_dump` are as in the settings of the SDK, which are pydantic models.
    """

    model_fields: ClassVar[Mapping[str, Field]]

    @hide_locals
    def __init__(self, **arguments: Any) -> None:
        """Read the settings. Arguments override environment variables, and these override the file.

        Raises `SettingsError` for a wrong value. Unknown variables are ignored here: `load` rejects them.
        """
        variables = {}
        for name, value in _read_variables().items():
            setting = normalise_setting_name(name)
            if setting in self.model_fields and (value or _can_be_empty(setting)):
                variables[name] = value
        values = {**_read_config_file(), **_normalise_names(variables), **_normalise_names(arguments)}
        self.__dict__.update(DEFAULTS)
        self.__dict__.update({name: _parse_setting(name, value) for name, value in values.items()})

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"{name} cannot be changed. Fix: settings.model_copy(update={{{name!r}: …}}).")

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Settings) and self.__dict__ == other.__dict__

    def __hash__(self) -> int:
        return hash(tuple(self.__dict__.values()))

    def __repr__(self) -> str:
        public_values = [f"{name}={value!r}" for name, value in vars(self).items() if self.model_fields[name].repr]
        return f"Settings({', '.join(public_values)})"

    def model_copy(self, *, update: Mapping[str, Any]) -> Settings:
        """Return a copy of these settings with the values in `update`, which are not checked."""
        copy = object.__new__(Settings)
        copy.__dict__.update(self.__dict__)
        copy.__dict__.update({name: _mark_secret(name, value) for name, value in update.items()})
        return copy

    def model_dump(self) -> dict[str, Any]:
        """Return all values as JSON can represent them. `Settings(**values)` reads them."""
        return {name: str(value) if isinstance(value, Path) else value for name, value in vars(self).items()}

    # --- storage ---------------------------------------------------------------------------------------------
    storage_url: str = field(
        NotGiven("embedded:"),
        repr=False,
        finalize=parsers.normalise_url,
        description="Redis server that stores all data: embedded:[DIR] (default folder: ~/.local/share/redbroker),"
        " redis://, rediss://, unix://, redis+sentinel://H:P,H:P/NAME or redis+voters://H:P,H:P,H:P. A Redis Cluster is"
        " detected automatically. The SDK also takes kafka://H:P,H:P, for workers or Apache Kafka. It is required,"
        " unless a server runs in the default folder, as that of `redbroker dev`.",
    )
    storage_username: str | None = field(None, description="Redis user, if storage_url has none.")
    storage_password_file: Path | None = field(
        None,
        description="File with the Redis password. It is read for each new connection, so a new password needs no"
        " restart.",
    )
    credential_provider: object | None = field(
        None,
        repr=False,
        description="Source of Redis credentials that expire, for example with AWS IAM: MODULE:FUNCTION, which"
        " returns a CredentialProvider of redis-py. The SDK also accepts the provider itself.",
    )
    storage_sentinel_username: str | None = field(None, description="User for the login at the Sentinels.")
    storage_sentinel_password_file: Path | None = field(
        None, description="File with the password for the Sentinels, read for each new connection."
    )
    storage_voters_password_file: Path | None = field(
        None,
        description="File with the password of the voters (redis+voters://). Voters require it, and workers send it.",
    )
    key_prefix: str = field(
        "rb",
        finalize=parsers.check_key_prefix,
        pattern=r"^[A-Za-z0-9._-]{1,32}$",
        description="Prefix of every Redis key: at most 32 letters, digits, '.', '_' and '-'.",
    )
    storage_timeout_ms: int = field(
        5_000,
        ge=100,
        description="Timeout of a Redis call. If one of several masters hangs, reads from the others wait a tenth"
        " of this, once.",
    )
    storage_start_ms: int = field(
        NotGivenNumber(60_000),
        ge=0,
        description="How long a worker or an app waits for Redis when it starts. The log shows the reason. Unless you"
        " set this, a web server or an app with an outbox starts without Redis, and waits for it without a limit.",
    )
    storage_tls_ca_file: Path | None = field(None, description="File with the CA certificates for rediss://.")
    storage_tls_cert_file: Path | None = field(None, description="File with the client certificate for rediss://.")
    storage_tls_key_file: Path | None = field(None, description="File with the private key of the client certificate.")
    storage_tls_verify: bool = field(True, description="Verify the certificate of the Redis server.")
    copy_timeout_ms: int = field(
        2_000,
        ge=200,
        description="Voters only: a copy that does not respond, or lags, for this time is no longer in sync. If it is"
        " the master, another copy replaces it.",
    )
    replicas: int | None = field(
        None,
        ge=0,
        le=8,
        description="Replicas per Redis master. If unset: the number that the cluster or Sentinel reports, or the"
        " most ever seen.",
    )
    storage_disposable: bool = field(
        False,
        description="The data may be lost, as in development. Otherwise workers, services and senders refuse a Redis"
        " with an allkeys-… policy, or one that has no append-only file and has never had a replica.",
    )

    # --- Kafka port and HTTP port ----------------------------------------------------------------------------
    host: str = field("127.0.0.1", finalize=parsers.parse_host, description="Address that the Kafka port listens on.")
    port: int = field(9092, ge=0, le=65535, description="Kafka port; 0 selects a free one.")
    advertise: str | None = field(
        None,
        pattern=r"^(\[[0-9A-Fa-f:.]+\]|[^\s:\[\]$<>{}/]+):\d{1,5}$",
        description="HOST:PORT that clients connect to, for example kafka.example.com:9092.",
    )
    listeners: tuple[str, ...] = field(
        (),
        split=parsers.split_listeners,
        description="Addresses for Kafka clients, instead of host, port and advertise:"
        " NAME=PROTOCOL://HOST:PORT[,advertise=HOST:PORT][,client_auth=requested|required], separated by spaces."
        " PROTOCOL is plaintext, ssl, sasl_plaintext or sasl_ssl.",
    )
    allow_anonymous: bool = field(
        False,
        description="Accept Kafka clients without a login, although other machines can connect. For a voter: accept"
        " clients without a password.",
    )
    tls_cert_file: Path | None = field(
        None,
        description="PEM file with the certificate of the listeners with TLS, or of a voter, followed by its"
        " chain. A changed file is used without a restart.",
    )
    tls_key_file: Path | None = field(
        None, description="PEM file with the private key of that certificate. If unset, the key is in tls_cert_file."
    )
    tls_client_ca_file: Path | None = field(
        None, description="PEM file with the CA certificates that sign client certificates."
    )
    tls_principal_mapping_rules: str = field(
        "DEFAULT",
        description="Rules that map the subjects of client certificates to principals, as in Kafka's"
        " ssl.principal.mapping.rules: RULE:pattern/replacement/[LU] or DEFAULT, separated by commas.",
    )
    http_port: int | None = field(
        None,
        ge=0,
        le=65535,
        description="Port of /metrics, the health probes and the console; 0: a free one. If unset, there is none.",
    )
    http_host: str = field(
        "127.0.0.1", finalize=parsers.parse_host, description="Address that the HTTP port listens on."
    )
    http_users_file: Path | None = field(
        None,
        description="File with a line `user:bcrypt-hash` for each user of the HTTP port, as `htpasswd -B` writes it."
        " /livez and /readyz need no login.",
    )
    http_tokens_file: Path | None = field(
        None, description="File with bearer tokens for the HTTP port, one per line, each at least 16 characters long."
    )
    http_client_subjects: tuple[str, ...] = field(
        (),
        split=parsers.split_names,
        description="Subjects of client certificates that can use the HTTP port, separated by semicolons:"
        " CN=prometheus,O=Acme. This needs http_tls and tls_client_ca_file.",
    )
    http_tls: bool = field(False, description="Use TLS on the HTTP port, with the certificate in tls_cert_file.")
    http_allow_anonymous: bool = field(
        False,
        description="Serve /metrics without a login, although other machines can connect. It contains the names of"
        " topics and groups. It also lets a reverse proxy reach a console that has no login.",
    )
    console: Literal["off", "read", "write"] | None = field(
        None,
        description="The console on the HTTP port: pages for topics, messages and groups. `write` allows changes. If"
        " unset, it is `read` if only this machine can connect and its Kafka clients need no login, and else `off`.",
    )
    app_http: str | None = field(
        None,
        finalize=_check_address,
        description="HOST:PORT on which `app.run()` of the SDK serves its probes and metrics, for example 0.0.0.0:8080."
        " If unset, it opens no port. Workers, and apps that start in another way, ignore it.",
    )
    rack: str | None = field(None, description="Rack or zone of this worker, reported to clients.")
    cluster_id: str | None = field(
        None, description="Cluster id, reported to clients. If unset, it is created once and stored in Redis."
    )
    frame_bytes_max: int = field(
        104_857_600, ge=1024, description="Maximum size of a request (Kafka's socket.request.max.bytes)."
    )
    connections_max: int = field(10_000, ge=1, description="Maximum number of client connections per worker.")
    recent_bytes_max: int | None = field(
        None,
        ge=0,
        description="Memory of a worker for the newest records, so that consumers get them without a request to Redis."
        " Records leave it after five minutes. By default 1/16 of the memory of the machine or container, at most"
        " 1 GiB, which the workers of one command share. 0: none.",
    )
    idle_connection_ms: int = field(
        600_000, ge=1_000, description="A connection without requests for this long is closed."
    )
    fetch_bytes_max: int = field(
        57_671_680, ge=1024, description="Maximum size of a Fetch response (Kafka's fetch.max.bytes)."
    )
    drain_ms: int = field(10_000, ge=0, description="How long a stopping worker waits for unfinished requests.")

    # --- logins ----------------------------------------------------------------------------------------------
    sasl_secrets_without_tls: bool = field(
        False,
        description="Offer PLAIN and OAUTHBEARER also on listeners without TLS. Then the network can read passwords"
        " and tokens. SCRAM sends neither.",
    )
    connections_max_reauth_ms: int = field(
        0,
        ge=0,
        description="Clients must log in again after this time (connections.max.reauth.ms). 0: only if their token"
        " expires.",
    )

    # --- logins with tokens (OAUTHBEARER) ----------------------------------------------------------------------
    oauth_jwks_url: str | None = field(
        None,
        repr=False,
        description="URL of the JSON Web Key Set that verifies tokens: https://, file:///, or http:// on this machine.",
    )
    oauth_tls_ca_file: Path | None = field(
        None, description="File with the CA certificates for oauth_jwks_url. If unset: those of the system."
    )
    oauth_issuer: str | None = field(None, description="Required issuer (iss) of a token.")
    oauth_audience: str | None = field(None, description="Required audience (aud) of a token.")
    oauth_principal_claim: str = field(
        "sub", pattern=".+", description="Claim of a token that has the name of the user, for example client_id."
    )

    # --- permissions ------------------------------------------------------------------------------------------
    acls: bool | None = field(
        None,
        description="Check the permissions of clients. If unset, they are checked if a listener requires a login or a"
        " client certificate.",
    )
    super_users: tuple[str, ...] = field(
        (),
        split=parsers.split_names,
        finalize=parsers.to_principals,
        description="Users that may do everything, separated by semicolons: alice;CN=operator,O=Acme.",
    )
    allow_everyone_if_no_acl_found: bool = field(
        False,
        description="Allow every user to use topics, groups and transactional ids without ACLs, and to delete them."
        " Users, ACLs, quotas and other settings of the cluster always need an ACL.",
    )
    audit_allowed_requests: bool = field(
        False, description="Write allowed requests to the audit log, too. It always contains denied ones."
    )

    # --- workers ---------------------------------------------------------------------------------------------
    workers: int = field(
        1,
        ge=1,
        le=256,
        description="Number of workers that `redbroker worker` runs, each in its own process. The first one uses the"
        " configured ports, and the others the next higher ones.",
    )

    # --- tiered storage --------------------------------------------------------------------------------------
    tier_url: str | None = field(
        None,
        repr=False,
        description="Bucket for the older records of topics with remote.storage.enable=true: s3://BUCKET/PREFIX, gs://,"
        " az:// or file:///FOLDER, which all workers can reach. The credentials come from the environment, as for other"
        " programs. Workers without this setting use the bucket of the others.",
    )

    # --- schemas -----------------------------------------------------------------------------------------------
    schema_registry_url: str | None = field(
        None,
        repr=False,
        finalize=parsers.parse_registry_url,
        description="Confluent-compatible schema registry: http(s)://[USER:PASSWORD@]HOST:PORT, or several of its URLs"
        " with commas between them. Apps need it for topics with a schema."
        " With it, the console, `consume` and `dlq show` decode such records.",
    )

    # --- metrics -----------------------------------------------------------------------------------------------
    metrics_kafka_names: bool = field(
        True,
        description="Export lag, offsets and missing copies also under the names of kafka_exporter and JMX exporter.",
    )

    # --- commands and the SDK with a Kafka login -------------------------------------------------------------
    bootstrap_server: str | None = field(
        None,
        repr=False,
        description="Commands use this Kafka port instead of Redis: HOST:PORT, or several with commas. A login has TLS,"
        " unless the address begins with sasl_plaintext://.",
    )
    kafka_username: str | None = field(None, description="User for the login at bootstrap_server or kafka://.")
    kafka_password_file: Path | None = field(
        None,
        description="File with the password of kafka_username, or with the token. If unset, a command asks for it.",
    )
    kafka_mechanism: str = field(
        "SCRAM-SHA-512",
        finalize=parsers.parse_mechanism,
        description="SCRAM-SHA-512, SCRAM-SHA-256, PLAIN, or OAUTHBEARER for a token.",
    )
    kafka_tls_ca_file: Path | None = field(
        None, description="File with the CA certificates for the Kafka port. If unset: those of this machine."
    )
    kafka_tls_cert_file: Path | None = field(None, description="File with the client certificate for the Kafka port.")
    kafka_tls_key_file: Path | None = field(
        None, description="File with the private key of that certificate. If unset, it is in kafka_tls_cert_file."
    )

    # --- logging ---------------------------------------------------------------------------------------------
    # The error for a value that does not match `pattern` is the description.
    log_format: str = field("console", pattern="^(console|json)$", description="console or json.")
    log_level: str = field("info", pattern="^(debug|info|warning|error)$", description="debug, info, warning or error.")

    @classmethod
    @hide_locals
    def load(cls, **flags: Any) -> Settings:
        """Read the settings from flags (None: not set), environment variables and the file.

        Raises `SettingsError` for the first wrong one, and for a variable `REDBROKER_…` that is not a setting.
        """
        valid_names = {*cls.model_fields, "config"}
        for name in _read_variables():
            if name.startswith(ENV_PREFIX) and normalise_setting_name(name) not in valid_names:
                unprefixed = name.removeprefix(ENV_PREFIX)
                suggestion = suggest_similar_name(unprefixed, map(str.upper, cls.model_fields), prefix=ENV_PREFIX)
                raise SettingsError(f"{name} is not a setting{explain_removal(name) or suggestion}")
        set_flags = {name: value for name, value in flags.items() if value is not None}
        return cls(**set_flags)


Settings.model_fields = collect_fields(Settings)
DEFAULTS = {name: definition.default for name, definition in Settings.model_fields.items()}


def normalise_setting_name(spelling: str) -> str:
    """Return the name of a setting in its normal spelling: `port` for `REDBROKER_PORT` and `Port`."""
    return spelling.lower().replace("-", "_").removeprefix(ENV_PREFIX.lower())


def explain_removal(spelling: str) -> str:
    """Return the end of the error for a setting that no longer exists; an empty string for any other name."""
    advice = REMOVED_SETTINGS.get(normalise_setting_name(spelling))
    return "" if advice is None else f": {advice}."


def _normalise_names(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values under the normal names of their settings: `port` for `REDBROKER_PORT`."""
    return {normalise_setting_name(name): value for name, value in values.items()}


def _read_variables() -> dict[str, str]:
    """Return the environment variables that begin with `REDBROKER_`, in any case, except those of Kubernetes.

    Kubernetes adds variables such as `REDBROKER_SERVICE_HOST`, which are not settings. The names are in reverse order,
    which puts upper case last. So an upper-case variable overrides other spellings of the same setting.
    """
    # If a program has read an `.env` file, the first name can begin with the byte order mark.
    environment = {name.removeprefix("\ufeff"): value for name, value in sorted(os.environ.items(), reverse=True)}
    variables = {}
    for name, value in environment.items():
        if name.upper().startswith(ENV_PREFIX) and not SERVICE_LINK.fullmatch(f"{name}={value}"):
            variables[name] = clean_env_value(value)
    return variables


def _can_be_empty(name: str) -> bool:
    """Return whether an empty environment variable sets this setting to an empty value.

    For most settings it does not: `REDBROKER_HTTP_PORT=` leaves the setting unset. An empty `storage_url` or
    `key_prefix` counts as a value, so that it is rejected later. If it meant the default, a worker would silently use
    other data.
    """
    if name in ("storage_url", "key_prefix"):
        return True
    try:
        return Settings.model_fields[name].parse("") is not None
    except ValueError:
        return False


def _read_config_file() -> dict[str, Any]:
    """Read the settings in the TOML file that `REDBROKER_CONFIG` names, if it is set. Raises `SettingsError`."""
    file = _normalise_names(_read_variables()).get("config")
    if not file:
        return {}
    import tomllib  # most processes read no such file

    try:
        values = tomllib.loads(decode_text(Path(file).expanduser().read_bytes()))
    except FileNotFoundError:
        raise SettingsError(f"{ENV_PREFIX}CONFIG names {cut_url(file)}, but there is no such file.") from None
    except OSError as error:
        raise SettingsError(f"{ENV_PREFIX}CONFIG names {file}, which cannot be read: {error.strerror}.") from None
    except NotUtf8Error as error:
        raise SettingsError(f"{ENV_PREFIX}CONFIG names {file}, which is {error}.") from None
    except (ValueError, RecursionError) as error:
        fix = 'fix: write a line as storage_url = "redis://HOST:PORT", or port = 9092'
        raise SettingsError(f"{ENV_PREFIX}CONFIG names {file}, which is not valid TOML: {error}; {fix}.") from None
    for name, value in values.items():
        if isinstance(value, dict):
            raise SettingsError(f"{ENV_PREFIX}CONFIG names {file}, which has a section; fix: remove the line [{name}].")
    return _normalise_names(values)


def _parse_setting(name: str, value: object) -> object:
    """Convert a value to the type of the setting `name`. Raises `SettingsError`, which does not show a secret."""
    definition = Settings.model_fields.get(name)
    if definition is None:
        hint = explain_removal(name) or suggest_similar_name(name, Settings.model_fields)
        raise SettingsError(f"{name} is not a setting{hint}")
    try:
        return _mark_secret(name, definition.parse(value))
    except ValueError as reason:
        value_in_message = f" = {cut_url(repr(value))}" if definition.repr else ""
        raise SettingsError(f"{name}{value_in_message} is wrong: {reason}.") from None


def _mark_secret(name: str, value: object) -> object:
    """Return a plain string as a `Secret` if the setting can contain one. Other values stay as they are."""
    return Secret(value) if type(value) is str and not Settings.model_fields[name].repr else value
