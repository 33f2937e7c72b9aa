"""What can be recorded and drawn: installations, and the scenarios in which a Prometheus scrapes them."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from tests.system.incidents import shop
from tests.system.incidents.stage import Stage
from tests.system.pictures.services import PRINTER_HANGS


class Installation(NamedTuple):
    """The shop of the incidents, with further services. `cause` is called once all has been well for a while."""

    name: str
    cause: Callable[[Stage], None] = lambda _: None
    services: tuple[str, ...] = ("warehouse",)


class Target(NamedTuple):
    """An installation, and the labels that Prometheus adds to its series."""

    installation: Installation
    labels: Mapping[str, str] = {}


HEALTHY = Installation("healthy")
REDIS_DOWN = Installation("redis-down", lambda stage: stage.redis.kill())
INSTALLATIONS = [
    HEALTHY,
    Installation("no-queues-or-streams", services=()),
    Installation("large", services=("warehouse", "platform")),
    Installation("slow-handler", lambda stage: stage.switch_on(shop.PRICES_SLOW)),
    Installation("stopped-group", lambda stage: stage.kill("mails")),
    Installation("dead-letters", lambda stage: stage.switch_on(shop.PRICES_MISSING)),
    Installation("stuck-queue", lambda stage: stage.switch_on(PRINTER_HANGS)),
    Installation("redis-full", Stage.fill_redis),
    REDIS_DOWN,
]
SCENARIOS = {installation.name: [Target(installation)] for installation in INSTALLATIONS}
SCENARIOS["two-installations"] = [
    Target(HEALTHY, {"cluster": "europe", "namespace": "production"}),
    Target(REDIS_DOWN, {"cluster": "europe", "namespace": "staging"}),
]
