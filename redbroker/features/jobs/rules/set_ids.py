"""The ids of job sets, and the header with which a job names its set."""

import hashlib
import re
from typing import NamedTuple

from redbroker.base.types import ConsumerRecord
from redbroker.engine.shares.delayed import ID_CHARACTERS
from redbroker.features.jobs.rules.records import GENERATED_ID, SET_HEADER, read_job_id

SET_ID = re.compile(rf"([\w.-]{{1,249}})(?::(high|low))?:({GENERATED_ID.pattern})", re.ASCII)
FINAL = ""
"""The token that stands for the final job of a set."""


class SetId(NamedTuple):
    """Says where a set is stored: with the `queue` and `topic` of its final job, under the `id` of that job.

    Users see it as `pages:5f0c…`, or as `pages:high:5f0c…` if the final job has a priority.
    """

    queue: str
    topic: str
    id: str

    def __str__(self) -> str:
        priority = self.topic.removeprefix(self.queue).replace(".", ":")
        return f"{self.queue}{priority}:{self.id}"

    @classmethod
    def parse(cls, string: str) -> SetId | None:
        """Return the id that a string names, or None if it has another form."""
        match = SET_ID.fullmatch(string)
        if match is None:
            return None
        queue, priority, id = match.groups()
        return cls(queue, f"{queue}.{priority}" if priority else queue, id)

    def compute_job_id(self, token: str) -> str:
        """Return the id of a job of this set. It is a hash, so that no client can add an existing job to a set."""
        return self.id if token == FINAL else hash_to_id(self.id, token)

    def build_header(self, token: str) -> tuple[str, str]:
        """Return the header for the job of this set that has `token`."""
        return SET_HEADER, f"{self} {token}".rstrip()


def has_set(record: ConsumerRecord) -> bool:
    """Return whether a job has the header of a set. Each job with options asks this, so it parses nothing."""
    return SET_HEADER in dict(record.headers)


def read_set_header(record: ConsumerRecord) -> tuple[SetId, str] | None:
    """Return the set of a job and its token there. Return None if it has no set, or only a copy of the header."""
    header = dict(record.headers).get(SET_HEADER)
    if not header:
        return None
    name, _, token = header.decode(errors="replace").partition(" ")
    set_id = SetId.parse(name)
    if set_id is None or set_id.compute_job_id(token) != read_job_id(record):
        return None
    return set_id, token


def hash_unique_key(unique: str, final_function: str) -> str:
    """Return the unique key of a set as open_set.lua takes it. Each final function has its own, unless `shared:`."""
    key_hash = hash_to_id("unique", unique)
    return key_hash if unique.startswith("shared:") else key_hash + hash_to_id("function", final_function)


def hash_to_id(*parts: str | bytes | int) -> str:
    """Return a string in the form of a generated id, which is the same for the same parts in each process."""
    return hashlib.blake2b(ascii(parts).encode(), digest_size=ID_CHARACTERS // 2).hexdigest()
