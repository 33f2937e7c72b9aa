"""The suites. Left out is what needs Docker, logins or a proxy, and what connects to another address."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from tests.kafka_clients.suites.suite import NotReady, Place, Suite

KAFKA_VERSION = "4.4.0"
BUILD_S = 1200
PYTEST_OUTCOME = "(?:(?P<passed>PASSED|XPASS)|(?P<failed>FAILED|ERROR)|(?P<skipped>SKIPPED|XFAIL))"

KAFKA_PYTHON = Suite(
    name="kafka-python",
    prefix="kafka_python-",
    parts=lambda at: [str(path.relative_to(at.tree)) for path in at.tree.glob("test/integration/test_*.py")],
    command=lambda _, part: [sys.executable, Path(__file__).with_name("kafka_python.py"), part],
    result=rf"^\S+::(?P<test>\S+) {PYTEST_OUTCOME}",
    environment=lambda at: {
        "KAFKA_URI": f"kafka://{at.broker}",
        "KAFKA_VERSION": KAFKA_VERSION,
        "KAFKA_ROOT": at.scratch,  # must exist, but is not used
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    },
    left_out=r".*test_(sasl|ssl)_integration\.py",
    parallel=3,
    settings={"group_min_session_timeout_ms": "1000"},
)


def aiokafka_tests(at: Place) -> list[str]:
    """Return the files whose tests use a broker."""
    paths = [path for path in at.tree.glob("tests/test_*.py") if "(KafkaIntegrationTestCase)" in path.read_text()]
    return [str(path.relative_to(at.tree)) for path in paths]


AIOKAFKA = Suite(
    name="aiokafka",
    prefix="aiokafka-",
    parts=aiokafka_tests,
    command=lambda _, part: [sys.executable, Path(__file__).with_name("aiokafka_tests.py"), part],
    # The name has the file, because several files have tests of the same name.
    result=rf"^tests/(?P<test>\S+::\S+) {PYTEST_OUTCOME}",
    environment=lambda at: {
        "BROKER": at.broker,
        "KAFKA_VERSION": KAFKA_VERSION,
        "AIOKAFKA_NO_EXTENSIONS": "1",  # so the tree needs no build
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    },
    left_out=r"tests/test_sasl\.py",
    parallel=1,  # its files use the same groups and transactional ids
    settings={"num_partitions": "2"},
)

# --- Go -------------------------------------------------------------------------------------------------------

GO_RESULT = r"^ *--- (?:(?P<passed>PASS)|(?P<failed>FAIL)|(?P<skipped>SKIP)): (?P<test>\S+)"


def go_tests(at: Place, package: str, files: str, *flags: str) -> list[str]:
    """Compile the tests of a package without downloads. Return those in the files whose text matches `files`."""
    if not shutil.which("go"):
        raise NotReady("Go is missing; fix: install it")
    words = ["go", "test", "-c", "-vet=off", "-o", str(at.scratch / "tests"), *flags, package]
    offline = os.environ | {"GOPROXY": "off", "GOTOOLCHAIN": "local"}
    done = subprocess.run(words, cwd=at.tree, env=offline, capture_output=True, text=True, timeout=BUILD_S, check=False)
    if done.returncode:
        raise NotReady(f"its tests do not compile; fix: run `go mod download` in {at.tree}\n{done.stderr[-1000:]}")
    texts = [text for path in (at.tree / package).glob("*_test.go") if re.search(files, text := path.read_text())]
    return re.findall(r"^func (Test\w+)\(\w+ \*testing\.T\)", "\n".join(texts), re.MULTILINE)


def go_command(at: Place, part: str, *flags: str) -> list[str | Path]:
    return [at.scratch / "tests", "-test.v", f"-test.run=^{part}$", *flags]


FRANZ_GO = Suite(
    name="franz-go",
    prefix="franz-go@v",
    parts=lambda at: go_tests(at, "./pkg/kgo", r"newTestClient\("),
    command=go_command,
    result=GO_RESULT,
    environment=lambda at: {"KGO_SEEDS": at.broker, "KGO_TEST_RF": "1", "KGO_TEST_RECORDS": "20000"},
    directory="pkg/kgo",
    parallel=4,
)

KAFKA_GO_SUBTESTS = "TestWriter/(SASL|max_attempts)|TestReaderConsumerGroup/(verify_offset|commits_on_close)"
"""Those of the writer connect to other ports. Those of the reader call a nil function, with any broker."""

KAFKA_GO = Suite(
    name="kafka-go",
    prefix="kafka-go@v",
    parts=lambda at: go_tests(at, ".", r"localhost:9092|newLocalClient"),
    command=lambda at, part: go_command(at, part, "-test.parallel=10", f"-test.skip={KAFKA_GO_SUBTESTS}"),
    result=GO_RESULT,
    environment=lambda _: {"KAFKA_VERSION": KAFKA_VERSION, "KAFKA_SKIP_NETTEST": "1"},
    left_out="TestErrorCannotConnect.*|TestUnsupportedSASLMechanism|TestDialerResolver|TestConsumerGroupErrors",
    parallel=4,
    node_id=1,
    port=9092,
    settings={"num_partitions": "1", "message_bytes_max": "200000000", "group_initial_rebalance_delay_ms": "3000"},
)


def sarama_tests(at: Place) -> list[str]:
    """Compile the tests with sarama.go instead of their own set-up. The tree does not change."""
    own = at.tree / "functional_test.go"
    renamed = at.scratch / own.name
    renamed.write_text(re.sub(r"func (TestMain|resetProxies|NewFunctionalTestConfig)", r"func own\1", own.read_text()))
    files = {own: renamed, at.tree / "given_broker_test.go": Path(__file__).with_name("sarama.go")}
    overlay = at.scratch / "overlay.json"
    overlay.write_text(json.dumps({"Replace": {str(name): str(text) for name, text in files.items()}}))
    return go_tests(at, ".", "^//go:build functional", "-tags=functional", f"-overlay={overlay}")


SARAMA = Suite(
    name="sarama",
    prefix="sarama@v",
    parts=sarama_tests,
    command=go_command,
    result=GO_RESULT,
    environment=lambda at: {"BROKER": at.broker, "KAFKA_VERSION": KAFKA_VERSION},
    left_out=(
        ".*(Java.*|Failure|Failover|NetworkError.*|BufferedSequence|RemoteBrokerClosed|AdminListConsumerGroupOffsets)"
    ),
    node_id=1,
    settings={"auto_create_topics": "false"},
)

# --- test programs that the user has built --------------------------------------------------------------------


def librdkafka_tests(at: Place) -> Iterable[str]:
    """Return the numbers of the tests that use a broker."""
    if not (at.tree / "tests" / "test-runner").exists():
        raise NotReady(f"{at.tree} has no tests/test-runner; fix: build it as tests/README.md describes")
    if not (at.tree.with_name("kafka") / "bin" / "kafka-topics.sh").exists():
        raise NotReady(f"its tests use Kafka's tools; fix: unpack Apache Kafka as {at.tree.with_name('kafka')}")
    (at.scratch / "test.conf").write_text(f"bootstrap.servers={at.broker}\ntest.timeout.multiplier=3\n")
    tests = re.findall(r"^ +_TEST\((\d{4})(_[^)]*)", (at.tree / "tests" / "test.c").read_text(), re.MULTILINE)
    return [number for number, rest in tests if not re.search(r"LOCAL|MANUAL|KNOWN_ISSUE\b|mock", rest)]


def librdkafka_environment(at: Place) -> dict[str, str | Path]:
    return {
        "RDKAFKA_TEST_CONF": at.scratch / "test.conf",
        "LD_LIBRARY_PATH": f"{at.tree}/src:{at.tree}/src-cpp",
        "KAFKA_VERSION": KAFKA_VERSION,
        "KAFKA_PATH": at.tree.with_name("kafka"),
        "BROKERS": at.broker,
    }


LIBRDKAFKA = Suite(
    name="librdkafka",
    prefix="librdkafka-",
    parts=librdkafka_tests,
    command=lambda _, part: ["env", f"TESTS={part}", "./test-runner", "-Q", "-L"],
    result=r"^\| (?P<test>\d{4}_\w+) +\| +(?:(?P<passed>PASSED)|(?P<failed>FAILED)|(?P<skipped>SKIPPED)(?!.*Filtered))",
    environment=librdkafka_environment,
    directory="tests",
    left_out="0019|0098|0126|0190",  # a closed port; builds Java; an OIDC server; a plugin of the broker
    alone=("0033", "0038", "0040"),  # subscribes to all topics; sends as fast as it can; waits only a second
    parallel=12,
    part_s=900,
)

LIBRDKAFKA_CONSUMER = replace(
    LIBRDKAFKA,
    name="librdkafka-consumer",
    parts=lambda at: [number for number in librdkafka_tests(at) if number < "0170"],  # the others test share groups
    environment=lambda at: librdkafka_environment(at) | {"TEST_CONSUMER_GROUP_PROTOCOL": "consumer"},
)


def cargo_program(at: Place, part: str) -> Path:
    """Return the newest program that Cargo has built from a file of tests."""
    programs = [path for path in at.tree.glob(f"target/debug/**/{part}-*") if not path.suffix]
    if not programs:
        raise NotReady(f"{part} is not built; fix: run `cargo test --no-run` in {at.tree}")
    return max(programs, key=lambda path: path.stat().st_mtime)


RUST_RDKAFKA = Suite(
    name="rust-rdkafka",
    prefix="rdkafka-",
    parts=lambda at: [path.stem for path in at.tree.glob("tests/test_*.rs") if cargo_program(at, path.stem)],
    command=lambda at, part: [cargo_program(at, part), "--skip=test_event_errors", "--skip=test_future_undelivered"],
    result=r"^test (?P<test>\S+) \.\.\. (?:(?P<passed>ok)|(?P<failed>FAILED)|(?P<skipped>ignored))",
    environment=lambda at: {"KAFKA_HOST": at.broker, "KAFKA_VERSION": KAFKA_VERSION},
    parallel=2,
    failure_code=101,
    port=9092,
    settings={"num_partitions": "3"},
)

SUITES = (KAFKA_PYTHON, AIOKAFKA, FRANZ_GO, KAFKA_GO, SARAMA, LIBRDKAFKA, LIBRDKAFKA_CONSUMER, RUST_RDKAFKA)
