"""What an engine has for all users of queues, also for mere senders: `engine.part(JobParts)`."""

from typing import TYPE_CHECKING

from redbroker.features.jobs.storage.deliveries import Deliveries
from redbroker.features.jobs.storage.job_sets import JobSets
from redbroker.features.jobs.storage.limits import Limits
from redbroker.features.jobs.storage.results import Results
from redbroker.features.jobs.storage.schedules import Schedules

if TYPE_CHECKING:
    from redbroker.engine import Engine


class JobParts:
    """The parts for queues. Building them sends nothing to Redis, and starts no task."""

    def __init__(self, engine: Engine) -> None:
        self.results = Results(
            storage=engine.storage,
            notifications=engine.notifications,
            settings=engine.settings,
            durability=engine.durability,
            find_topic=engine.topics.get,
            expiry=engine.expiry,
            deliveries=Deliveries(engine.shares, engine.delayed, engine.topics.find),
        )
        self.limits = Limits(engine.shares, engine.log, engine.expiry.track_expiry)
        self.schedules = Schedules(engine.shares, engine.pressure)
        self.job_sets = JobSets(engine.shares, engine.pressure)
