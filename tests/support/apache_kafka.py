"""A server of Apache Kafka with the listeners and users of secure_servers.py."""

import shutil
import socket
import subprocess
import tempfile
import time
from pathlib import Path

from tests.support.certificates import Authority
from tests.support.kafka_jars import jars, java, tool
from tests.support.secure_servers import PASSWORDS, PROTOCOLS, SecureServers
from tests.support.servers import free_port
from tests.support.tokens import AUDIENCE, NAME, Issuer

__all__ = ["ApacheKafka", "jars", "java", "tool"]

START_S = 60


class ApacheKafka(SecureServers):
    """One server with the listeners and users of secure_servers.py. Use it in a `with` statement."""

    def __init__(self, jars: Path, authority: Authority, issuer: Issuer, **properties: str) -> None:
        self._jars = jars
        self._ports = {name: free_port() for name in (*PROTOCOLS, "controller")}
        self._folder = Path(tempfile.mkdtemp(prefix="rb-kafka-"))
        self._more = properties
        self._process: subprocess.Popen[bytes] | None = None
        super().__init__(authority, issuer, {name: f"127.0.0.1:{port}" for name, port in self._ports.items()})

    def _properties(self) -> str:
        server = self.authority.issue("kafka", "127.0.0.1", "localhost")
        module = "org.apache.kafka.common.security"
        users = " ".join(f'user_{user}="{password}"' for user, password in PASSWORDS.items())
        plain = f'{module}.plain.PlainLoginModule required username="admin" password="{PASSWORDS["admin"]}" {users};'
        lines = {
            "process.roles": "broker,controller",
            "node.id": "1",
            "controller.quorum.bootstrap.servers": f"127.0.0.1:{self._ports['controller']}",
            "listeners": ",".join(f"{name.upper()}://127.0.0.1:{port}" for name, port in self._ports.items()),
            "advertised.listeners": ",".join(
                f"{name.upper()}://127.0.0.1:{port}" for name, port in self._ports.items() if name != "controller"
            ),
            "listener.security.protocol.map": "SSL:SSL,MUTUAL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL,"
            "CONTROLLER:SASL_PLAINTEXT",
            "controller.listener.names": "CONTROLLER",
            "inter.broker.listener.name": "SASL_PLAINTEXT",
            "sasl.mechanism.inter.broker.protocol": "PLAIN",
            "sasl.mechanism.controller.protocol": "PLAIN",
            "listener.name.mutual.ssl.client.auth": "required",
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": str(server.both),
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": str(self.authority.ca),
            "listener.name.controller.plain.sasl.jaas.config": plain,
            "listener.name.controller.sasl.enabled.mechanisms": "PLAIN",
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:admin",
            "allow.everyone.if.no.acl.found": "true",
            "log.dirs": str(self._folder / "logs"),
            "num.partitions": "4",
            "offsets.topic.replication.factor": "1",
            "offsets.topic.num.partitions": "1",
            "transaction.state.log.replication.factor": "1",
            "transaction.state.log.min.isr": "1",
            "transaction.state.log.num.partitions": "1",
            "group.initial.rebalance.delay.ms": "0",
        }
        for name in ("sasl_plaintext", "sasl_ssl"):
            lines |= {
                f"listener.name.{name}.sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER",
                f"listener.name.{name}.plain.sasl.jaas.config": plain,
                f"listener.name.{name}.scram-sha-256.sasl.jaas.config": f"{module}.scram.ScramLoginModule required;",
                f"listener.name.{name}.scram-sha-512.sasl.jaas.config": f"{module}.scram.ScramLoginModule required;",
                f"listener.name.{name}.oauthbearer.sasl.jaas.config": f"{module}.oauthbearer.OAuthBearerLoginModule"
                " required;",
                f"listener.name.{name}.oauthbearer.sasl.server.callback.handler.class": f"{module}.oauthbearer"
                ".OAuthBearerValidatorCallbackHandler",
                f"listener.name.{name}.oauthbearer.sasl.oauthbearer.jwks.endpoint.url": self.issuer.jwks_url,
                f"listener.name.{name}.oauthbearer.sasl.oauthbearer.expected.audience": AUDIENCE,
                f"listener.name.{name}.oauthbearer.sasl.oauthbearer.expected.issuer": NAME,
            }
        return "".join(f"{name}={value}\n" for name, value in (lines | self._more).items())

    def __enter__(self) -> ApacheKafka:
        try:
            self._start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()
        shutil.rmtree(self._folder, ignore_errors=True)

    def _start(self) -> None:
        """Format the storage, start the server, and wait until it accepts connections."""
        path = self._folder / "server.properties"
        path.write_text(self._properties())
        credentials = [
            word
            for user, password in PASSWORDS.items()
            for kind in ("SCRAM-SHA-256", "SCRAM-SHA-512")
            for word in ("--add-scram", f"{kind}=[name={user},password={password}]")
        ]
        words = ("format", "--standalone", "-t", "MkU3OEVBNTcwNTJENDM2Qk", "-c", str(path), *credentials)
        done = tool(self._jars, "kafka.tools.StorageTool", *words)
        assert done.returncode == 0, done.stdout + done.stderr
        log = self._folder / "log"
        with log.open("wb") as output:
            words = java(self._jars, "kafka.Kafka", str(path), memory_mb=768, urls=self.issuer.jwks_url)
            self._process = subprocess.Popen(words, stdout=output, stderr=output)
        deadline = time.monotonic() + START_S
        while not all(map(_is_open, self._ports.values())):
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"Apache Kafka did not start:\n{log.read_text()[-3000:]}")
            time.sleep(0.2)


def _is_open(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0
