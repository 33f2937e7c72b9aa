"""The incidents, and what a person needs to see in each."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from tests.system.incidents import shop
from tests.system.incidents.stage import Stage

WATCHED_S = 330
"""How long an incident really lasts. A handler counts as stuck after 300 s."""
REPLAYED_S = 25 * 60
WAITS = ("Groups behind", "Longest wait of a record", "Longest stall or outage", "Oldest event in an outbox")
"""The large numbers that any incident may turn red. All others name a cause, so they must not blame a wrong one."""


class Shown(NamedTuple):
    """A large number: its colour, and the range of its value."""

    colour: str
    lowest: float
    highest: float


def exactly(value: float, colour: str) -> Shown:
    return Shown(colour, value, value)


RED_FOR_MINUTES = Shown("red", 300, WATCHED_S + 60)
LATE_FOR_MINUTES = RED_FOR_MINUTES._replace(colour="orange")


@dataclass(frozen=True)
class Incident:
    """A row of the table. Times count from the moment when `cause` returns."""

    name: str
    cause: Callable[[Stage], None]
    alert: str | None
    """The only notification."""
    alert_within_s: int
    headline: str
    """A pattern for the console's headline."""
    headline_within_s: int
    numbers: Mapping[str, Shown]
    """What the large numbers with these titles show at the end, on each dashboard that has them."""
    never_green: tuple[str, ...] = ()
    """The large numbers whose source is down."""
    consequences: tuple[str, ...] = ()
    """The large numbers that may be red, besides `WAITS`."""
    has_replica: bool = False
    runs_alone: bool = False
    """Beside all other stages, two cores start a process so slowly that it would be another incident."""


def reject_orders(stage: Stage) -> None:
    stage.run_command("topic", "config", "orders", "--set", "max.message.bytes=200")


NONE = Incident(
    "none",
    cause=lambda _: None,
    alert=None,
    alert_within_s=0,
    headline="All is well|The cluster runs, with .* from its checks",
    headline_within_s=0,
    numbers={
        "Redis masters up": exactly(1, "green"),
        "Masters that reject writes": exactly(0, "green"),
        "Workers up": exactly(2, "text"),
        "Workers down": exactly(0, "green"),
        "Processes up": exactly(3, "text"),
        "Unhealthy": exactly(0, "green"),
        "Masters down": exactly(0, "green"),
        "Service processes down": exactly(0, "green"),
        "New dead letters": exactly(0, "green"),
        **dict.fromkeys(WAITS, Shown("green", 0, 60)),
    },
)
REDIS_DOWN = Incident(
    "redis-down",
    cause=lambda stage: stage.redis.kill(),
    alert="RedisDown",
    alert_within_s=60,
    headline="Redis at .* does not reply",
    headline_within_s=30,
    numbers={
        "Redis masters up": exactly(0, "red"),
        "Masters down": exactly(1, "red"),
        "Workers up": exactly(2, "text"),
    },
    never_green=("Masters that reject writes", "Fullest Redis master", "Longest wait of a record"),
)
INCIDENTS = [
    NONE,
    REDIS_DOWN,
    Incident(
        "redis-full",
        cause=Stage.fill_redis,
        alert="RedisRejectsWrites",
        alert_within_s=60,
        headline="Redis at .* is full",
        headline_within_s=30,
        numbers={
            "Masters that reject writes": exactly(1, "red"),
            "Fullest Redis master": Shown("red", 0.9, 1.1),
            "Redis masters up": exactly(1, "green"),
        },
    ),
    Incident(
        "replica-lost",
        cause=lambda stage: stage.replica.kill(),
        alert="WritesStopped",
        alert_within_s=60,
        headline="Writes have stopped: Redis at .* lacks 1 replica",
        headline_within_s=30,
        numbers={"Redis masters up": exactly(1, "green")},
        has_replica=True,
    ),
    Incident(
        "crash-loop",
        cause=lambda stage: stage.keep_killing("billing"),
        alert="ServiceKeepsCrashing",
        alert_within_s=120,  # three lives, and then 45 s until the silence of the last one counts
        headline="Service billing keeps crashing",
        headline_within_s=120,
        numbers={"Redis masters up": exactly(1, "green")},
        consequences=("Unhealthy", "Service processes down"),
        runs_alone=True,
    ),
    Incident(
        "worker-down",
        cause=lambda stage: stage.kill("worker-1"),
        alert="WorkerDown",
        alert_within_s=120,
        headline="Worker .* has ended",
        headline_within_s=60,
        numbers={
            "Workers down": exactly(1, "red"),
            "Workers up": exactly(1, "text"),
            # The other worker takes over the clients and the metrics.
            "Redis masters up": exactly(1, "green"),
            **dict.fromkeys(WAITS, Shown("green", 0, 60)),
        },
    ),
    Incident(
        "service-down",
        cause=lambda stage: stage.kill("billing"),
        alert="AppDown",
        alert_within_s=120,
        headline="Service billing has crashed",
        headline_within_s=120,
        numbers={
            "Service processes down": exactly(1, "red"),
            "Processes up": exactly(2, "text"),
            "Longest wait of a record": LATE_FOR_MINUTES,
        },
    ),
    Incident(
        "stuck-handler",
        cause=lambda stage: stage.switch_on(shop.PRICES_HANG),
        alert="AppUnhealthy",
        alert_within_s=420,
        headline="Group billing seems stuck",
        headline_within_s=WATCHED_S,
        numbers={
            "Unhealthy": exactly(1, "red"),
            "Longest wait of a record": LATE_FOR_MINUTES,
        },
    ),
    Incident(
        "database-outage",
        cause=lambda stage: stage.database.stop(),
        alert="AppStalls",
        alert_within_s=180,
        headline="An outage holds up service billing",
        headline_within_s=120,
        numbers={"Longest stall or outage": RED_FOR_MINUTES, "New dead letters": exactly(0, "green")},
    ),
    Incident(
        "dead-letters",
        cause=lambda stage: stage.switch_on(shop.PRICES_MISSING),
        alert="AppBuriesRecords",
        alert_within_s=120,
        headline=r"Open dead letters in billing.dlq(: \d+% of the work .+)?",
        headline_within_s=60,
        numbers={"New dead letters": Shown("orange", 50, shop.ORDERS_PER_S * WATCHED_S / 4)},
    ),
    Incident(
        "outbox-behind",
        cause=reject_orders,
        alert="OutboxBehind",
        alert_within_s=420,
        headline="The outbox of service orders (is behind|has failed events)",
        headline_within_s=120,
        numbers={"Oldest event in an outbox": RED_FOR_MINUTES},
    ),
]
