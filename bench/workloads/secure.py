"""The workloads with TLS and logins. Their workers use one Redis server, each with its own key prefix."""

import contextlib
import ssl
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import uvloop

from bench.contenders import REDBROKER, Contender, Running
from bench.runs import Sample, Samples, Sizes, Workload, run_client
from bench.servers import Server, ask_api_versions
from redbroker.app.wiring.engine import open_engine
from redbroker.security.acls import AclBinding, Operation, PatternType, PermissionType, ResourceType
from redbroker.security.scram import Mechanism, derive
from redbroker.security.users import make_user_field
from redbroker.settings.config import Settings
from tests.support.servers import free_port

TOPIC = "secure"
USER = "bench"
PASSWORD = "benchmark"


@contextlib.contextmanager
def guarded(protocol: str, storage: Running) -> Iterator[tuple[Running, dict[str, str]]]:
    """Run a worker. Yields it, and the settings for TLS that a client of confluent-kafka needs."""
    port = free_port()
    client = {"security.protocol": protocol}
    environment = {"REDBROKER_KEY_PREFIX": protocol}
    if "SASL" in protocol:
        uvloop.run(add_user(Settings.load(storage_url=storage.storage_url, key_prefix=protocol)))
    with tempfile.TemporaryDirectory() as folder:
        tls = None
        if "SSL" in protocol:
            client["ssl.ca.location"] = environment["REDBROKER_TLS_CERT_FILE"] = certificate(Path(folder))
            tls = ssl.create_default_context(cafile=client["ssl.ca.location"])
        listener = f"bench={protocol.lower()}://127.0.0.1:{port}"
        command = [*REDBROKER, "worker", "--storage", storage.storage_url, "--listener", listener]
        with contextlib.closing(Server(command, environment)) as server:
            server.wait_until(port, partial(ask_api_versions, tls=tls))
            yield Running(f"127.0.0.1:{port}", storage.storage_url, {**storage.pids, "broker": server.pid}), client


async def add_user(settings: Settings) -> None:
    """Create the user, with all permissions on its topic."""
    principal = f"User:{USER}"
    mechanism = Mechanism.SCRAM_SHA_512
    acl = AclBinding(
        ResourceType.TOPIC, PatternType.PREFIXED, TOPIC, principal, "*", Operation.ALL, PermissionType.ALLOW
    )
    async with open_engine(settings) as engine:
        users = {make_user_field(mechanism, USER): derive(mechanism, PASSWORD).pack()}
        await engine.security.change(users=users, acls={acl.pack(): ""})


def certificate(folder: Path) -> str:
    """Create a certificate for 127.0.0.1. Returns the path of a file with it and its key."""
    file = folder / "tls.pem"
    kind = ["-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-subj", "/CN=bench"]
    names = ["-addext", "subjectAltName=IP:127.0.0.1"]
    made = subprocess.run(["openssl", "req", *kind, *names, "-keyout", file], check=True, capture_output=True)
    with file.open("ab") as both:
        both.write(made.stdout)
    return str(file)


def security(contender: Contender, sizes: Sizes) -> Samples:
    """Run the same clients with TLS and without it. The values are their ratios."""
    samples: Samples = {}
    with contender.storage() as storage, guarded("PLAINTEXT", storage) as plain, guarded("SSL", storage) as tls:
        for name, load in (("produce", {"record_bytes": 1024}), ("consume", {})):
            load |= {"records": sizes.records_1k // 2}
            (without, _), (found, cpu) = (
                run_client(name, running, bootstrap=running.bootstrap, topic=TOPIC, **load, **client)
                for running, client in (plain, tls)
            )
            samples[f"tls_{name}"] = Sample(found["records_per_s"] / without["records_per_s"], cpu)
    return samples


def commands(contender: Contender, sizes: Sizes) -> Samples:
    """Measure whole calls of `redbroker`, from the start of the process to its end."""

    def median_ms(line: str) -> float:
        times = []
        for _ in range(5):
            began = time.perf_counter()
            subprocess.run([*REDBROKER, *line.split()], input=b"one\n", capture_output=True, check=True, timeout=60)
            times.append(time.perf_counter() - began)
        return statistics.median(times) * 1e3

    alone = ("version", "--help", "topic --help", "size --per-day 5GB --keep 7d")
    calls = (f"topic create {TOPIC} --if-not-exists", "topic list", "lag", f"produce {TOPIC}", f"consume {TOPIC}")
    with (
        contender.storage() as storage,
        guarded("SASL_SSL", storage) as (worker, client),
        tempfile.NamedTemporaryFile("w") as file,
    ):
        print(PASSWORD, file=file, flush=True)
        login = f"--user {USER} --password-file {file.name} --ca-file {client['ssl.ca.location']}"
        login += f" --bootstrap-server {worker.bootstrap}"
        return {
            "command_alone": Sample(max(map(median_ms, alone))),
            "command_storage": Sample(max(median_ms(f"{line} --storage {storage.storage_url}") for line in calls)),
            "command_login": Sample(max(median_ms(f"{login} {line}") for line in calls)),
        }


ALL = (
    Workload(commands, ("command_alone", "command_storage", "command_login")),
    Workload(security, ("tls_produce", "tls_consume")),
)
