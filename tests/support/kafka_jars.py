"""Apache Kafka from Maven: its classes, and how to run them."""

import contextlib
import fcntl
import hashlib
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from tests.support.tools import LOWEST_VERSIONS, find_version_problem

VERSION = "4.4.0"
OUTPUT_S = 240
ARTIFACTS = {
    "org.apache.kafka": (VERSION, ("kafka_2.13", "kafka-tools", "kafka-clients", "kafka-streams-test-utils")),
    "org.apache.logging.log4j": ("2.26.1", ("log4j-slf4j-impl", "log4j-core")),
}
OWN_TESTS = (("kafka-streams", "test"), ("kafka-streams", "test-fixtures"), ("kafka-clients", "test-fixtures"))
LOGGING = """\
rootLogger.level=warn
rootLogger.appenderRefs=o
rootLogger.appenderRef.o.ref=o
appender.o.type=Console
appender.o.name=o
appender.o.target=SYSTEM_ERR
appender.o.layout.type=PatternLayout
appender.o.layout.pattern=%p %m%n
"""


@contextlib.contextmanager
def _locked() -> Iterator[None]:
    """Wait while another process downloads, because it fills the same folders."""
    with open(Path(tempfile.gettempdir()) / "redbroker-maven.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def jars() -> Path | str:
    """Return a folder with Apache Kafka, or the reason why there is none."""
    wanted = [f"{group}:{one}:{version}" for group, (version, names) in ARTIFACTS.items() for one in names]
    return libraries(f"kafka-{VERSION}", *wanted)


@_locked()
def libraries(name: str, *wanted: str) -> Path | str:
    """Return a folder with each `GROUP:ARTIFACT:VERSION` and what it needs, or the reason why there is none."""
    if problem := find_version_problem("java", "mvn"):
        return problem
    digest = hashlib.sha256(repr(wanted).encode()).hexdigest()[:8]  # two versions of a library must not share a folder
    folder = Path(tempfile.gettempdir()) / f"redbroker-{name}-{digest}"
    parts = [each.split(":") for each in wanted]
    folder.mkdir(exist_ok=True)
    if not all((folder / f"lib/{one}-{version}.jar").exists() for _, one, version in parts):
        listed = "".join(
            f"<dependency><groupId>{group}</groupId><artifactId>{one}</artifactId><version>{version}</version></dependency>"
            for group, one, version in parts
        )
        head = "<modelVersion>4.0.0</modelVersion><groupId>x</groupId><artifactId>x</artifactId><version>1</version>"
        (folder / "pom.xml").write_text(f"<project>{head}<dependencies>{listed}</dependencies></project>")
        if error := _maven(folder, "dependency:copy-dependencies", "-DoutputDirectory=lib", "-DincludeScope=runtime"):
            return error
    (folder / "log4j2.properties").write_text(LOGGING)
    return folder


def application(artifact: str) -> Path | str:
    """Return a folder with the archive of `GROUP:ARTIFACT:VERSION`, or the reason why there is none."""
    if isinstance(folder := libraries("-".join(artifact.split(":")[1:])), str) or list(folder.glob("*.jar")):
        return folder
    return _maven(folder, "dependency:unpack", f"-Dartifact={artifact}:tar.gz:all", "-DoutputDirectory=.") or folder


@_locked()
def add_own_tests(folder: Path) -> None:
    """Add the jars with the tests of Kafka Streams to a folder of `jars`."""
    for name, kind in OWN_TESTS:
        if not (folder / f"tests/{name}-{VERSION}-{kind}.jar").exists():
            artifact = f"-Dartifact=org.apache.kafka:{name}:{VERSION}:jar:{kind}"
            if error := _maven(folder, "dependency:copy", artifact, "-DoutputDirectory=tests"):
                raise RuntimeError(error)


def _maven(folder: Path, *words: str) -> str | None:
    """Run Maven, and return its error."""
    command = ["mvn", "-q", "-B", *words]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=300, check=False)
    return f"Maven cannot get the libraries: {done.stdout[-300:]}" if done.returncode else None


def java(folder: Path, *words: str, memory_mb: int = 256, urls: str = "") -> list[str]:
    """Return the command line for a class, or a source file, with Kafka's classes. It may get tokens from `urls`."""
    classes = f"{folder}/lib/*:{folder}/tests/*"
    if words[0].endswith(".java"):
        source = Path(words[0])
        classes = f"{_compiled(folder, source)}:{classes}"
        words = (source.stem, *words[1:])
    return [
        *("java", f"-Xmx{memory_mb}m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", classes),
        f"-Dlog4j2.configurationFile={folder}/log4j2.properties",
        f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={urls}",
        *words,
    ]


def _compiled(folder: Path, source: Path) -> Path:
    """Return the folder with the classes of a file. Java would compile it at each start, within the time limits."""
    classes = folder / f"classes-{hashlib.sha256(source.read_bytes()).hexdigest()[:16]}"
    if not classes.exists():
        with tempfile.TemporaryDirectory(dir=folder) as new:
            options = ("--release", LOWEST_VERSIONS["java"], "-proc:none", "-d", f"{new}/classes")
            words = java(folder, "com.sun.tools.javac.Main", *options, str(source))
            subprocess.run(words, timeout=OUTPUT_S, check=True)
            with contextlib.suppress(OSError):  # another process was faster
                Path(new, "classes").rename(classes)
    return classes


def tool(folder: Path, name: str, *words: str) -> subprocess.CompletedProcess[str]:
    """Run one of Kafka's commands, such as `org.apache.kafka.tools.AclCommand`."""
    return subprocess.run(java(folder, name, *words), capture_output=True, text=True, timeout=60, check=False)


@contextlib.contextmanager
def running(folder: Path, log: Path, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a Java program that appends its output to `log`, and kill it at the end."""
    with log.open("ab") as output:
        process = subprocess.Popen(java(folder, *words, memory_mb=384), stdout=output, stderr=subprocess.STDOUT)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def wait_for(text: str, *logs: Path) -> Path:
    """Wait until a log contains the text, and return the first one that does."""
    deadline = time.monotonic() + OUTPUT_S
    while not (found := [log for log in logs if text in log.read_text()]):
        assert time.monotonic() < deadline, f"no {text!r} in {[log.read_text()[-3000:] for log in logs]}"
        time.sleep(0.2)
    return found[0]
