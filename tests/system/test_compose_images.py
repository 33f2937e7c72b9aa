"""The images of the compose files: one service builds each, and none is pulled from a registry."""

from collections import Counter
from typing import Any

import pytest
import yaml

from tests.support.programs import ROOT

BASE = "docker-compose.yml"
FILES = {str(path.relative_to(ROOT)): yaml.safe_load(path.read_text()) for path in (ROOT / "deploy").glob("*.yml")}
FILES[BASE] = yaml.safe_load((ROOT / BASE).read_text())
PROJECTS = sorted(name for name, content in FILES.items() if "name" in content)
OVERRIDES = sorted(set(FILES) - set(PROJECTS))
SETUPS = [[name] for name in PROJECTS] + [[BASE, name] for name in OVERRIDES] + [[BASE, *OVERRIDES]]

pytestmark = pytest.mark.parametrize("files", SETUPS, ids="+".join)


def merge_services(files: list[str]) -> dict[str, dict[str, Any]]:
    """Return the services of the files. A key of a later file replaces that of an earlier one."""
    services: dict[str, dict[str, Any]] = {}
    for file in files:
        for name, service in FILES[file]["services"].items():
            services[name] = services.get(name, {}) | service
    return services


def list_built_images(files: list[str]) -> list[str]:
    """Return the image of each service that builds one. Compose's default name is PROJECT-SERVICE."""
    project = FILES[files[0]]["name"]
    services = merge_services(files)
    return [service.get("image", f"{project}-{name}") for name, service in services.items() if "build" in service]


def test_each_image_is_built_once(files: list[str]) -> None:
    """Compose builds in parallel, and two builds of one name can fail with "already exists"."""
    builds = Counter(list_built_images(files))
    assert builds["redbroker"] == 1
    assert set(builds.values()) == {1}, builds


def test_our_images_are_built_and_never_pulled(files: list[str]) -> None:
    """Compose first tries to pull a missing `image`, even if the service has `build`."""
    built_images = list_built_images(files)
    for name, service in merge_services(files).items():
        image = service.get("image", "")
        if image in built_images or image.startswith("redbroker"):
            assert image in built_images, name
            assert service.get("pull_policy") == "never", name


def test_each_worker_and_voter_can_be_updated_alone(files: list[str]) -> None:
    """For a service without `build`, `up --build --no-deps SERVICE` keeps the old version, and does not say so."""
    for name, service in merge_services(files).items():
        if name.startswith(("worker", "voter")):
            assert "build" in service, name
