"""The two packages stay alike, and `redbroker-sdk` has what a service imports.

`make test-sdk-install` really installs it.
"""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import redbroker
from redbroker.base.errors import format_install_advice
from tests.support.programs import ROOT

pytestmark = pytest.mark.slow


FULL, THIN = (tomllib.loads((ROOT / each / "pyproject.toml").read_text()) for each in (".", "sdk"))


def test_the_two_packages_declare_the_same() -> None:
    full = FULL["project"]
    thin = THIN["project"]
    assert THIN["build-system"] == FULL["build-system"]
    assert thin["version"] == redbroker.__version__
    assert {key for key in thin if thin[key] != full[key]} == {
        "name",
        "description",
        "dependencies",
        "optional-dependencies",
    }
    extras = thin["optional-dependencies"]
    assert {*thin["dependencies"], *extras["test"], *extras["embedded"], *extras["reload"]} <= {*full["dependencies"]}
    assert extras["schemas"] == full["optional-dependencies"]["schemas"]


def test_the_sdk_imports_only_what_the_thin_package_installs() -> None:
    """Also inside functions. These parts are loaded only with their library, work without it, or name its extra."""
    optional = {
        "app/calls/django_connections.py": {"django"},
        "app/calls/sentry_scopes.py": {"sentry_sdk"},
        "app/commands/processes.py": {"watchfiles"},
        "app/hosting/django_caches.py": {"django"},
        "app/hosting/django_setup.py": {"django"},
        "app/loading.py": {"django"},
        "base/logs.py": {"structlog"},
        "django_tasks/__init__.py": {"django"},
        "django_tasks/backend.py": {"django"},
        "django_tasks/results.py": {"django"},
        "django_tasks/task.py": {"django"},
        "engine/memory/server.py": {"fakeredis", "lupa"},
        "engine/redis/unmocked.py": {"redis"},
        "wire/codecs.py": {"isal"},
        "features/jobs/app/schedule_log.py": {"django"},
        "features/mirror/source.py": {"confluent_kafka"},
        "features/outbox/libpq.py": {"psycopg"},
        "features/outbox/with_django": {"django", "psycopg_pool"},
        "features/outbox/with_sqlalchemy": {"sqlalchemy"},
        "features/schemas": {"confluent_kafka", "fastavro", "google", "jsonschema", "referencing"},
        "features/quorum/__main__.py": {"uvloop"},
        "features/tier/bucket.py": {"obstore"},
        "pytest_plugin.py": {"pytest"},
        "security/principals.py": {"cryptography"},
        "settings/pem.py": {"cryptography"},
    }
    names = {re.split("[>;]", each)[0].replace("-", "_") for each in THIN["project"]["dependencies"]}
    known = {*names, "re2", "pydantic_core", "redbroker", *sys.stdlib_module_names}
    known |= {"msgspec", "opentelemetry", "asgiref"}  # only if the program uses them
    found: dict[str, set[str]] = {}
    for path in (ROOT / "redbroker").rglob("*.py"):
        inside = path.relative_to(ROOT / "redbroker")
        if inside.parts[0] not in ("broker", "cli", "console"):
            lines = re.findall(
                r"^ *(?:from (\w+)[\w.]* import |import (\w+)[\w.]*(?:$| as |  #))", path.read_text(), re.M
            )
            if others := {"".join(each) for each in lines} - known:
                part = inside.parent if inside.parent.as_posix() in optional else inside
                found.setdefault(part.as_posix(), set()).update(others)
    assert found == optional


@pytest.mark.parametrize(
    ("installed", "test", "schemas"),
    [
        ("redbroker_sdk", '"./sdk[test]"', '"./sdk[schemas]"'),
        ("redbroker", ".", '".[schemas]"'),
        ("redbroker redbroker_sdk", ".", '".[schemas]"'),
    ],
)
def test_the_command_that_installs_fits_the_package(
    installed: str, test: str, schemas: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in installed.split():
        (tmp_path / f"{name}-0.7.0.dist-info").mkdir()
    with monkeypatch.context() as patched:
        patched.setattr(sys, "path", [*(each for each in sys.path if "-packages" not in each), str(tmp_path)])
        found = [format_install_advice(each).split("`")[1].split()[-1] for each in ("test", "schemas", "tier")]
    assert found == [test, schemas, '".[tier]"']


def test_an_app_imports_only_what_it_uses() -> None:
    program = """
import sys
from redbroker import RedBroker
assert not {"redbroker.client.consumer.consumer", "redbroker.engine.groups.group_types"} & set(sys.modules)
app = RedBroker("redis://127.0.0.1")
assert not {"redbroker.admin", "redbroker.features.streams.app.runner", "prometheus_client"} & set(sys.modules)
app.stream("clicks")
assert "redbroker.features.streams.app.runner" in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


@pytest.mark.parametrize("library", ["redis", "fakeredis", "lupa"])
def test_a_missing_library_of_app_test_names_its_extra(library: str) -> None:
    program = f"import sys; sys.modules[{library!r}] = None; from redbroker import RedBroker; RedBroker().test()"
    errors = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True).stderr
    assert errors.splitlines()[-1].startswith("ImportError: app.test() needs further packages")
