"""Real Kafka clients that log in, send numbers for some time, and read them: `exchange`.

All clients get the same `Login`. The result is an empty string, or what the client reports if it cannot do its work.
"""

import asyncio
import itertools
import json
import logging
import os
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.support import apache_kafka
from tests.support.kafkajs import node_modules
from tests.support.secure_servers import Login
from tests.support.tools import fetched, need

GIVE_UP_S = 10
INTERVAL_S = 0.01
LOG_LINES = 5


def librdkafka(login: Login) -> dict[str, str]:
    """Return the properties for librdkafka."""
    properties = {"bootstrap.servers": login.address, "security.protocol": login.protocol}
    if login.ca:
        properties["ssl.ca.location"] = str(login.ca)
    if login.certificate:
        properties |= {
            "ssl.certificate.location": str(login.certificate.cert),
            "ssl.key.location": str(login.certificate.key),
        }
    if login.mechanism:
        properties["sasl.mechanism"] = login.mechanism
    if login.user:
        properties |= {"sasl.username": login.user, "sasl.password": login.password}
    return properties


def exchange(client: str, login: Login, topic: str, seconds: float = 0) -> str:
    """Send numbers for `seconds`, at least one, and read them at the same time.

    Returns an empty string if all numbers arrived once and in order. Otherwise it returns the first error that the
    client reports.
    """
    logged: list[str] = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: logged.append(record.getMessage())  # type: ignore[method-assign]
    logger = logging.getLogger({"kafka-python": "kafka"}.get(client, client))
    logger.addHandler(handler)
    try:
        problem = CLIENTS[client](login, topic, seconds)
    finally:
        logger.removeHandler(handler)
    return problem and "\n".join([*logged[:LOG_LINES], problem])


def need_client(client: str) -> None:
    """Skip the test if a client cannot run on this machine."""
    if client == "kcat":
        need("kcat")
    elif client == "kafkajs":
        fetched(node_modules(), "npm")
    elif client == "java":
        fetched(apache_kafka.jars(), "Java and Maven")


class Reading:
    """Checks the values that a consumer reads: the numbers from 0, and then `END`."""

    END = b"end"

    def __init__(self) -> None:
        self.count = 0
        self.problem = ""
        self.ended = False

    def add(self, value: bytes) -> None:
        """Add the next value."""
        if value == self.END:
            self.ended = True
        elif int(value) != self.count:
            self.problem = self.problem or f"read {value.decode()} after {self.count - 1}"
        else:
            self.count += 1

    def fail(self, problem: str) -> None:
        """End with the error that the consumer reports."""
        self.problem = self.problem or problem
        self.ended = True

    def result(self, sent: int) -> str:
        """Return an empty string if the consumer has read all `sent` numbers."""
        if self.ended and not self.problem and self.count == sent:
            return ""
        return self.problem or f"read only {self.count} of {sent} records"


def confluent_kafka(login: Login, topic: str, seconds: float) -> str:
    """librdkafka, of the newest release."""
    from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

    errors: list[str] = []
    properties: dict[str, Any] = {**librdkafka(login), "log_level": 0, "error_cb": lambda it: errors.append(it.str())}
    if login.token_url:
        properties["oauth_cb"] = lambda _: _token_and_expiry(login)
    sent = 0
    reading = Reading()
    stop = threading.Event()

    def read() -> None:
        consumer = Consumer({**properties, "group.id": "unused", "auto.offset.reset": "earliest"})
        consumer.assign([TopicPartition(topic, 0, 0)])
        while not reading.ended and not stop.is_set():
            message = consumer.poll(0.1)
            if message is not None and (error := message.error()):
                reading.fail(error.str())
            elif message is not None:
                reading.add(message.value())
        consumer.close()

    def delivered(error: KafkaError | None, _: Any) -> None:
        if error is not None:
            errors.append(error.str())

    reader = threading.Thread(target=read)
    producer = Producer({**properties, "linger.ms": 1, "enable.idempotence": True})
    try:
        end = time.monotonic() + seconds
        while not sent or time.monotonic() < end:
            producer.produce(topic, str(sent).encode(), partition=0, on_delivery=delivered)
            if not sent:
                deadline = time.monotonic() + GIVE_UP_S
                while len(producer) and not errors and time.monotonic() < deadline:
                    producer.poll(0.05)
                if errors or len(producer):
                    producer.poll(0.5)  # the first error is often less clear than the next ones
                    return "\n".join(dict.fromkeys(errors[:LOG_LINES])) or "nothing is reported"
                reader.start()
            sent += 1
            producer.poll(INTERVAL_S)
        producer.produce(topic, Reading.END, partition=0, on_delivery=delivered)
        producer.flush(GIVE_UP_S)
        reader.join(GIVE_UP_S)
        return reading.result(sent)
    except KafkaException as error:  # the producer cannot continue
        return str(error.args[0].str())
    finally:
        stop.set()
        producer.purge()
        if reader.ident:
            reader.join()


def _token_and_expiry(login: Login) -> tuple[str, float]:
    import jwt

    token = login.token()
    expiry = jwt.decode(token, options={"verify_signature": False})["exp"]
    return token, max(expiry, time.time() + 5)  # librdkafka itself rejects a token that has expired


async def _aiokafka(login: Login, topic: str, seconds: float) -> str:
    from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
    from aiokafka.abc import AbstractTokenProvider

    class Tokens(AbstractTokenProvider):
        async def token(self) -> str:
            return await asyncio.to_thread(login.token)

    options: dict[str, Any] = {"bootstrap_servers": login.address, **python_options(login)}
    if login.token_url:
        options["sasl_oauth_token_provider"] = Tokens()
    reading = Reading()
    sent = 0

    async def read() -> None:
        consumer = AIOKafkaConsumer(**options, auto_offset_reset="earliest")
        consumer.assign([TopicPartition(topic, 0)])
        async with consumer:
            while not reading.ended:
                reading.add((await consumer.getone()).value)

    producer = AIOKafkaProducer(**options, enable_idempotence=True)
    try:
        async with asyncio.timeout(seconds + 2 * GIVE_UP_S):
            await producer.start()
            end = time.monotonic() + seconds
            pending = []
            await producer.send_and_wait(topic, b"0", partition=0)
            reader = asyncio.create_task(read())
            for sent in itertools.count(1):
                if time.monotonic() >= end:
                    break
                pending.append(await producer.send(topic, str(sent).encode(), partition=0))
                await asyncio.sleep(INTERVAL_S)
            await asyncio.gather(*pending)
            await producer.send_and_wait(topic, Reading.END, partition=0)
            await reader
            return reading.result(sent)
    finally:
        await producer.stop()


def aiokafka(login: Login, topic: str, seconds: float) -> str:
    """aiokafka."""
    try:
        return asyncio.run(_aiokafka(login, topic, seconds))
    except Exception as error:
        return _described(error)


def kafka_python(login: Login, topic: str, seconds: float) -> str:
    """kafka-python."""
    from kafka import KafkaConsumer, KafkaProducer, TopicPartition
    from kafka.errors import KafkaError
    from kafka.net.sasl.oauth import AbstractTokenProvider

    class Tokens(AbstractTokenProvider):
        def token(self) -> str:
            return login.token()

    options: dict[str, Any] = {"bootstrap_servers": login.address, **python_options(login)}
    if login.token_url:
        options["sasl_oauth_token_provider"] = Tokens()
    reading = Reading()
    stop = threading.Event()
    sent = 0

    def read() -> None:
        consumer = KafkaConsumer(**options, auto_offset_reset="earliest")
        consumer.assign([TopicPartition(topic, 0)])
        try:
            while not reading.ended and not stop.is_set():
                for records in consumer.poll(timeout_ms=100).values():
                    for record in records:
                        reading.add(record.value)
        except KafkaError as error:
            reading.fail(_described(error))
        finally:
            consumer.close()

    reader = threading.Thread(target=read)
    try:
        producer = KafkaProducer(
            **options, enable_idempotence=True, max_block_ms=1000 * GIVE_UP_S, bootstrap_timeout_ms=3000
        )
        try:
            end = time.monotonic() + seconds
            producer.send(topic, b"0", partition=0).get(GIVE_UP_S)
            reader.start()
            pending = []
            for sent in itertools.count(1):
                if time.monotonic() >= end:
                    break
                pending.append(producer.send(topic, str(sent).encode(), partition=0))
                time.sleep(INTERVAL_S)
            for future in [*pending, producer.send(topic, Reading.END, partition=0)]:
                future.get(GIVE_UP_S)
            reader.join(GIVE_UP_S)
        finally:
            stop.set()
            producer.close(timeout=1)
        return reading.result(sent)
    except KafkaError as error:
        return _described(error)
    finally:
        if reader.ident:
            reader.join()


def _described(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"


def python_options(login: Login) -> dict[str, Any]:
    """Return the arguments that aiokafka and kafka-python share."""
    options: dict[str, Any] = {"security_protocol": login.protocol.upper(), "ssl_context": login.context()}
    if login.mechanism:
        options["sasl_mechanism"] = login.mechanism
    if login.user:
        options |= {"sasl_plain_username": login.user, "sasl_plain_password": login.password}
    return options


def kcat(login: Login, topic: str, seconds: float) -> str:
    """Debian's kcat with librdkafka 2.0. It cannot use tokens with a signature."""
    words = ["kcat", *(word for name, value in librdkafka(login).items() for word in ("-X", f"{name}={value}"))]
    first = subprocess.run([*words, "-L", "-m", "3"], capture_output=True, text=True, check=False)
    if first.returncode:
        return first.stderr
    write = [*words, "-P", "-t", topic, "-p", "0", "-X", "linger.ms=1", "-X", "enable.idempotence=true"]
    read = [*words, "-C", "-u", "-q", "-t", topic, "-p", "0", "-o", "beginning"]
    reading = Reading()
    sent = 0
    with subprocess.Popen(write, stdin=subprocess.PIPE) as producer:
        assert producer.stdin
        end = time.monotonic() + seconds
        while not sent or time.monotonic() < end:
            producer.stdin.write(b"%d\n" % sent)
            producer.stdin.flush()
            if not sent:
                time.sleep(0.3)  # if the topic is missing, a consumer of kcat exits
                consumer = subprocess.Popen(read, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
            sent += 1
            time.sleep(INTERVAL_S)
        producer.stdin.write(Reading.END + b"\n")
    stop = threading.Timer(GIVE_UP_S, consumer.kill)
    stop.start()
    with consumer:
        assert consumer.stdout
        reported = []
        for line in consumer.stdout:
            if line.startswith(b"%"):
                reported.append(line.decode())
            elif not reading.ended:
                reading.add(line.rstrip())
            if reading.ended:
                consumer.terminate()
        if not reading.ended:
            reading.fail("".join(reported[-LOG_LINES:]))
    stop.cancel()
    return reading.result(sent)


def kafkajs(login: Login, topic: str, seconds: float) -> str:
    """kafkajs."""
    modules = node_modules()
    assert isinstance(modules, Path), modules
    config = {
        "address": login.address,
        "ca": login.ca and login.ca.read_text(),
        "cert": login.certificate and login.certificate.cert.read_text(),
        "key": login.certificate and login.certificate.key.read_text(),
        **{name: getattr(login, name) for name in ("mechanism", "user", "password", "token_url")},
    }
    script = Path(__file__).with_name("secure_client.cjs")
    return _last_line(["node", str(script), json.dumps(config), topic, str(seconds)], seconds, NODE_PATH=str(modules))


def java(login: Login, topic: str, seconds: float) -> str:
    """Apache Kafka's own clients."""
    folder = apache_kafka.jars()
    assert isinstance(folder, Path), folder
    with tempfile.NamedTemporaryFile("w", suffix=".properties") as file:
        file.write(java_properties(login))
        file.flush()
        source = str(Path(__file__).with_name("SecureClient.java"))
        words = apache_kafka.java(folder, source, file.name, topic, str(seconds), urls=login.token_url)
        return _last_line(words, seconds)


def java_properties(login: Login) -> str:
    """Return the properties for Apache Kafka's clients and tools."""
    module = "org.apache.kafka.common.security"
    lines = {"bootstrap.servers": login.address, "security.protocol": login.protocol.upper()}
    if login.ca:
        lines |= {"ssl.truststore.type": "PEM", "ssl.truststore.location": str(login.ca)}
    if login.certificate:
        lines |= {"ssl.keystore.type": "PEM", "ssl.keystore.location": str(login.certificate.both)}
    if login.mechanism:
        lines["sasl.mechanism"] = login.mechanism
    if login.user:
        kind = "plain.Plain" if login.mechanism == "PLAIN" else "scram.Scram"
        options = f'username="{login.user}" password="{login.password}"'
        lines["sasl.jaas.config"] = f"{module}.{kind}LoginModule required {options};"
    if login.token_url:
        lines |= {
            "sasl.jaas.config": f'{module}.oauthbearer.OAuthBearerLoginModule required clientId="a" clientSecret="b";',
            "sasl.login.callback.handler.class": f"{module}.oauthbearer.OAuthBearerLoginCallbackHandler",
            "sasl.oauthbearer.token.endpoint.url": login.token_url,
        }
    return "".join(f"{name}={value}\n" for name, value in lines.items())


def _last_line(words: list[str], seconds: float, **env: str) -> str:
    """Run a program that writes the result of `exchange` as its last line."""
    done = subprocess.run(
        words, capture_output=True, text=True, timeout=seconds + 4 * GIVE_UP_S, check=False, env=os.environ | env
    )
    if done.returncode or not done.stdout.startswith("result: "):
        return f"{done.stdout}{done.stderr}" or "no output"
    return done.stdout.removeprefix("result: ").strip()


CLIENTS: dict[str, Callable[[Login, str, float], str]] = {
    "confluent-kafka": confluent_kafka,
    "aiokafka": aiokafka,
    "kafka-python": kafka_python,
    "kcat": kcat,
    "kafkajs": kafkajs,
    "java": java,
}
