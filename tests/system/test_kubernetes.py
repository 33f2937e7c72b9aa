"""The containers of deploy/kubernetes run as processes of this machine, with their commands and variables."""

import re
import ssl
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from contextlib import closing
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

import httpx
import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from examples.clients import QUIET, create_topic, leaders
from tests.support import keda
from tests.support.certificates import Authority
from tests.support.kubernetes import (
    MANUAL,
    PRODUCTION,
    ROOT,
    SERVICE,
    SERVICE_WITHOUT_LOGINS,
    WITH_OWN_REDIS,
    Namespace,
    Pod,
    build,
    needs_kustomize,
    one,
    package,
    read,
    with_python_of_test,
)
from tests.support.servers import Server, free_port, redis_binary, started, wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("redis-server", "redis-cli"),
    needs_kustomize,
]


def start_copies(namespace: Namespace, *, tls: bool) -> None:
    for pod in namespace.replicas("valkey"):
        port = () if tls else ("--port", str(pod.ports[6379]))
        pod.start(*port, "--bind", "127.0.0.1", "--repl-diskless-sync-delay", "0")


def start_with_voters(namespace: Namespace, *, tls: bool) -> list[Pod]:
    """Start all pods at once, as Kubernetes does, and return two workers when they are ready."""
    copies, voters, workers = (namespace.replicas(name) for name in ("valkey", "voter", "redbroker"))
    workers.pop()  # the others show the same
    start_copies(namespace, tls=tls)
    for pod in voters:
        pod.start("--port", str(pod.ports[6400]))
    for pod in workers:
        pod.start()  # waits for the cluster
    for pod in voters:
        pod.wait("readinessProbe")
    assert not any(pod.probe("readinessProbe") for pod in (*copies, *workers))
    job = namespace.pods["cluster-init"]
    wait_until(lambda: job.run().returncode == 0, what="the job succeeds, which Kubernetes repeats")
    for pod in (*copies, *workers):
        pod.wait("readinessProbe")
    assert all(pod.probe("startupProbe") and pod.probe("livenessProbe") for pod in workers)
    return workers


def exchange(options: dict[str, Any], topic: str, *others: bytes) -> None:
    """Send `hello` with confluent-kafka, and read it and the records of others."""
    producer = Producer(options, logger=QUIET)
    producer.produce(topic, b"hello")
    assert producer.flush(20) == 0
    consumer = Consumer({**options, "group.id": "readers", "auto.offset.reset": "earliest"}, logger=QUIET)
    consumer.subscribe([topic])
    with closing(consumer):
        assert {message.value() for message in consumer.consume(1 + len(others), 20)} == {b"hello", *others}


def bill(namespace: Namespace, options: dict[str, Any]) -> None:
    """Start the service, and let it handle an order of a Kafka client."""
    pod = namespace.pods["billing-0"]
    pod.start()
    pod.wait("readinessProbe")
    producer = Producer(options, logger=QUIET)
    producer.produce("orders", b'{"cents": 500}')
    assert producer.flush(20) == 0

    def metrics() -> str:
        with urllib.request.urlopen(f"http://127.0.0.1:{pod.ports[8080]}/metrics", timeout=10) as reply:
            return str(reply.read().decode())

    wait_until(lambda: "billed_cents_total 500.0" in metrics(), what="the service handles the order")
    assert pod.stop() == 0


def test_workers_on_copies_and_voters_serve_clients_and_apps(tmp_path: Path) -> None:
    """With the Services for clients outside in the namespace, whose variables Kubernetes adds to the pods."""
    resources = package("voters-open") + build(SERVICE_WITHOUT_LOGINS)
    name = "REDBROKER_STORAGE_URL"
    url = variables_of(resources)[name]
    outside = [each for each in read("kubernetes/options/outside/services.yaml") if each["kind"] == "Service"]
    namespace = Namespace(tmp_path, resources + outside, forks=True)
    with closing(namespace):
        workers = start_with_voters(namespace, tls=False)
        address = namespace.address("redbroker:9092")
        create_topic(address, "greetings", 12)
        assert set(leaders(address, "greetings").values()) == {f"localhost:{pod.ports[9092]}" for pod in workers}
        variables = with_python_of_test(namespace.links | {name: workers[0].here(url)})
        subprocess.run([sys.executable, "-m", "examples.hello"], env=variables, cwd=ROOT, check=True, timeout=30)
        doctor = [sys.executable, "-m", "redbroker", "doctor"]
        report = subprocess.run(doctor, env=variables, capture_output=True, text=True, check=True, timeout=30).stdout
        assert "no risk found" in report
        assert "fix: CONFIG SET" not in report
        assert "on the node" not in report
        exchange({"bootstrap.servers": address}, "greetings", b"hello, world")
        bill(namespace, {"bootstrap.servers": address})
        assert [pod.stop() for pod in workers] == [0, 0]


@pytest.mark.long
def test_doctor_names_the_node_that_two_voters_share(tmp_path: Path) -> None:
    namespace = Namespace(tmp_path, package("voters-open"), forks=True)
    namespace.node_count = 2
    with closing(namespace):
        worker, _ = start_with_voters(namespace, tls=False)
        assert "2 of 3 voters are on the node node-0" in worker.run("redbroker", "doctor").stdout


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("setup", ["voters-open", "voters-secure"])
def test_a_backup_is_restored_as_the_manual_says(tmp_path: Path, setup: str) -> None:
    tls = setup == "voters-secure"
    certificate = secret_of(Authority(tmp_path))
    passwords = {name: f"{name * 4}\n" for name in ("redis-password", "voters-password", "metrics-token")}
    stored = {"redbroker-tls": certificate, "redbroker-storage-tls": certificate, "redbroker": passwords}
    namespace = Namespace(tmp_path / "pods", package(setup), stored, server=redis_binary(), forks=True)
    backup_commands = re.findall(r"^kubectl exec valkey-0 -- (.*)", MANUAL.replace("\\\n", ""), re.M)
    [elect_command] = re.findall(r"kubectl exec voter-0 -- (redbroker cluster elect .*)`", MANUAL)
    backup_guide = (ROOT / "docs" / "guides" / "restore.md").read_text()
    move_data, install_snapshot = re.findall(r"^   ```sh\n(   mkdir .*?)```", backup_guide, re.M | re.S)
    copies = namespace.replicas("valkey")
    voter = namespace.pods["voter-0"]

    def run_script(pod: Pod, script: str) -> None:
        done = pod.run("sh", "-ec", f"DATA=/data BACKUP=/data/backup.rdb\n{script}")
        assert done.returncode == 0, done.stderr

    def is_well() -> bool:
        status = voter.run("redbroker", "cluster", "status")
        if "redbroker cluster elect" in status.stdout + status.stderr:
            run(voter, elect_command)
        return "all is well" in status.stdout

    with closing(namespace):
        workers = start_with_voters(namespace, tls=tls)
        run(workers[0], "redbroker topic create before")
        run_script(copies[0], backup_commands[1] if tls else backup_commands[0])
        run(workers[0], "redbroker topic create after")
        for pod in (*workers, *copies):
            pod.stop()
        for pod in copies:
            run_script(pod, move_data)
        run_script(copies[0], install_snapshot)
        start_copies(namespace, tls=tls)
        wait_until(is_well, timeout_s=60, what="the restored copy is the master")
        topics = workers[0].run("redbroker", "topic", "list").stdout
        assert "before" in topics
        assert "after" not in topics


def variables_of(resources: list[Any]) -> dict[str, str | None]:
    [worker] = one(resources, "StatefulSet", "redbroker")["spec"]["template"]["spec"]["containers"]
    return {each["name"]: each.get("value") for each in worker["env"]}


def secret_of(authority: Authority) -> dict[str, str]:
    """A certificate without an IP address, because those of pods change."""
    files = authority.issue("server", "localhost")
    return {"tls.crt": files.cert.read_text(), "tls.key": files.key.read_text(), "ca.crt": authority.ca.read_text()}


def run(pod: Pod, command: str, text: str = "") -> None:
    done = pod.run(*command.split(), text=text)
    assert done.returncode == 0, done.stderr


def create_admin(worker: Pod, authority: Authority) -> dict[str, str]:
    """Return the options of its clients."""
    run(worker, "redbroker user create admin --password-file -", "admin-secret")
    return {
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(authority.ca),
        "sasl.mechanism": "SCRAM-SHA-512",
        "sasl.username": "admin",
        "sasl.password": "admin-secret",
    }


@pytest.mark.long
def test_secure_workers_on_another_redis_serve_clients_inside_and_outside(tmp_path: Path) -> None:
    """The manual's example for your own Redis."""
    authority = Authority(tmp_path)
    of_redis = Authority(tmp_path, "redis-ca")
    tls_port = free_port()
    passwords = {"redis-password": "redis-secret", "metrics-token": "a" * 48}
    stored = {"redbroker-tls": secret_of(authority), "redbroker": passwords | {"redis-ca.crt": of_redis.ca.read_text()}}
    files = of_redis.issue("redis", "localhost")
    master = Server(
        "--appendonly",
        "yes",
        "--tls-port",
        str(tls_port),
        "--tls-cert-file",
        str(files.cert),
        "--tls-key-file",
        str(files.key),
        "--tls-auth-clients",
        "no",
        binary=redis_binary(),
        password="redis-secret",
    )
    replica = Server("--replicaof", f"127.0.0.1 {master.port}", "--masterauth", master.password, binary=redis_binary())
    hosts = {"redis.example.com:6379": f"localhost:{tls_port}"}
    namespace = Namespace(tmp_path / "pods", build(WITH_OWN_REDIS), stored, hosts)
    workers = namespace.replicas("redbroker")[::2]
    for number in (0, 2):
        namespace.hosts[f"kafka-{number}.example.org:9094"] = namespace.address(f"redbroker-{number}-outside:9094")
    with started([master, replica]), closing(namespace):
        wait_until(lambda: master.info("connected_slaves") == "1", what="the replica follows")
        for pod in workers:
            pod.start()
        for pod in workers:
            pod.wait("startupProbe")
        login = create_admin(workers[0], authority)
        for port in (9092, 9094):
            addresses = {f"localhost:{pod.ports[port]}" for pod in workers}
            options = {"bootstrap.servers": min(addresses), **login}
            brokers = AdminClient(options, logger=QUIET).list_topics(timeout=20).brokers.values()
            assert {f"{each.host}:{each.port}" for each in brokers} == addresses
            exchange(options, f"port-{port}")
        assert all(pod.probe("readinessProbe") and pod.probe("livenessProbe") for pod in workers)
        assert [pod.stop() for pod in workers] == [0, 0]


@pytest.mark.long
def test_secure_voters_with_a_bucket_prometheus_keda_and_fewer_workers(tmp_path: Path) -> None:
    """The manual's example for production. The copies are Redis servers, because the Valkey of tests has no TLS."""
    authority = Authority(tmp_path)
    of_storage = Authority(tmp_path, "storage-ca")
    password = 'a "b\\c $d `e`'
    stored = {
        "redbroker-tls": secret_of(authority),
        "redbroker-storage-tls": secret_of(of_storage),
        "redbroker": {"redis-password": f"{password}\n", "voters-password": "b" * 48, "metrics-token": "a" * 48},
        "redbroker-bucket": {"REDBROKER_TIER_URL": f"file://{tmp_path}"},
        "keda-billing": {"username": "keda-billing", "password": "keda-secret", "ca.crt": authority.ca.read_text()},
    }
    resources = build(PRODUCTION) + build(SERVICE)
    namespace = Namespace(tmp_path / "pods", resources, stored, server=redis_binary())
    with closing(namespace):
        first, last = start_with_voters(namespace, tls=True)
        for pod, port in (("valkey-0", 6379), ("voter-0", 6400)):
            ping = ["redis-cli", "-p", str(namespace.pods[pod].ports[port]), "--tls", "--cacert", of_storage.ca, "ping"]
            assert "NOAUTH" in subprocess.run(ping, capture_output=True, text=True, timeout=30).stdout
        options = {"bootstrap.servers": namespace.address("redbroker:9092"), **create_admin(first, authority)}
        admin = AdminClient(options, logger=QUIET)
        admin.create_topics([NewTopic("orders", 3, config={"remote.storage.enable": "true"})])["orders"].result(30)
        producer = Producer(options, logger=QUIET)

        def send() -> None:
            errors = []
            for number in range(30):
                producer.produce(
                    "orders", b'{"cents": 0}', partition=number % 3, on_delivery=lambda error, _: errors.append(error)
                )
            producer.flush(30)
            assert errors == [None] * 30

        send()
        lag = keda_of(namespace)
        run(first, "redbroker user create keda-billing --password-file -", "keda-secret")
        wait_until(lambda: lag() == "TOPIC_AUTHORIZATION_FAILED", what="KEDA logs in, and has no permissions")
        run(first, *re.findall(r"^redbroker acl add keda-billing .*", MANUAL, re.M))
        wait_until(lambda: lag() == 30, what="without commits, all records are lag")
        with closing(Consumer({**options, "group.id": "billing"}, logger=QUIET)) as consumer:
            consumer.commit(
                offsets=[TopicPartition("orders", 0, 10), TopicPartition("orders", 2, 3)], asynchronous=False
            )
        assert lag() == 17

        assert last.stop() == 0  # by the autoscaler
        send()
        wait_until(lambda: lag() == 47, what="the other worker returns the lag")
        wait_until(lambda: "\nredbroker_workers 1" in scrape(resources, namespace, first), what="one worker is left")
        assert "\nredbroker_workers_missing 0" in scrape(resources, namespace, first)
        bill(namespace, options)
        use_forwarded_ports(first, authority)
        assert first.stop() == 0
    table = MANUAL[MANUAL.index("| secret |") : MANUAL.index("## Your services")]
    certified = [re.sub(r"-\d", "-[0-2]", name) for name in re.findall(r"`(\S+)`", table.replace("NAMESPACE", "shop"))]
    assert not [name for name in {*namespace.names, "localhost"} if not any(fnmatch(name, each) for each in certified)]


def use_forwarded_ports(worker: Pod, authority: Authority) -> None:
    """The admin creates a topic in the console, and finds it with the command line."""
    url = f"https://localhost:{worker.ports[9644]}"
    context = ssl.create_default_context(cafile=authority.ca)
    with httpx.Client(verify=context, auth=("admin", "admin-secret"), timeout=60, trust_env=False) as browser:
        reply = browser.post(f"{url}/topics", data={"name": "invoices"}, headers={"Origin": url})
    assert reply.status_code == 303, reply.text
    password = authority.ca.with_name("admin.password")
    password.write_text("admin-secret")
    command = [sys.executable, "-m", "redbroker", "--bootstrap-server", f"localhost:{worker.ports[9092]}"]
    command += ["--user", "admin", "--ca-file", str(authority.ca), "--password-file", str(password), "topic", "list"]
    done = subprocess.run(command, env={}, capture_output=True, text=True, timeout=60)
    assert "invoices" in done.stdout, done.stderr


def keda_of(namespace: Namespace) -> Callable[[], int | str]:
    """Return what gets the lag with the address and the login in keda.yaml."""
    resources = read("kubernetes/service/keda.yaml")
    [trigger] = one(resources, "ScaledObject", "billing")["spec"]["triggers"]
    address = namespace.address(trigger["metadata"].pop("bootstrapServers"))
    assert int(trigger["metadata"].pop("lagThreshold")) > 0
    assert trigger["metadata"] == keda.TRIGGER
    references = one(resources, "TriggerAuthentication", trigger["authenticationRef"]["name"])["spec"][
        "secretTargetRef"
    ]
    login = {each["parameter"]: namespace.stored[each["name"]][each["key"]] for each in references}
    return lambda: keda.lag(address, **login)


def scrape(resources: list[Any], namespace: Namespace, worker: Pod) -> str:
    """Return the metrics as the PodMonitor says."""
    [endpoint] = one(resources, "PodMonitor", "redbroker")["spec"]["podMetricsEndpoints"]
    references = endpoint["tlsConfig"]["ca"]["secret"], endpoint["authorization"]["credentials"]
    ca, token = (namespace.stored[each["name"]][each["key"]] for each in references)
    host = namespace.address(f"{endpoint['tlsConfig']['serverName']}:9644").partition(":")[0]
    url = f"{endpoint['scheme']}://{host}:{worker.ports[9644]}/metrics"
    headers = {"Authorization": f"Bearer {token}"}
    context = ssl.create_default_context(cadata=ca)
    with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=30, context=context) as reply:
        return str(reply.read().decode())
