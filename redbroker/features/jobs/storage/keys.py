"""The Redis keys of a job's state and of requests, and what they hold.

`engine/keys.py` explains the notation, and has the other keys.

State and result of a job with `result=`: rb:{r:ID}:result

    result         hash     value     what the job returned or raised, see features/jobs/app/job_results.py
                            queue     the name of its queue
                            sent      JSON of its sender: where the job is, see features/jobs/app/sent_job.py
                            attempt   the last one that has begun
                            until     until when it counts as running, in ms since 1970
                            progress  JSON that this attempt has reported
                            error     why the last attempt has failed
                            cancel    1 if it should not run, or not continue
                            retry     when its next attempt is due, in ms since 1970
                            record    the name of its record, from its first attempt on
                            digest    of the value of that record
                            holder    "<attempt> <member>" of the delivery that has begun last
                            failing   1 if its dead letter is being stored, so that it cannot be cancelled
                            It expires. `result` is also the channel that publishes `value` and `cancel`

Requests to a queue: rb:{r:requests:QUEUE}:NAME. All expire. `rules/tickets.py` describes a ticket.

    line              sorted set  the tickets of the requests that wait, by priority and time. Also a channel
    bodies            hash        ticket -> its record; empty if its time was over before a process took it
    deadlines         sorted set  the tickets in `bodies`, by their deadline
    limit_names       hash        ticket -> the limit that has refused it
    replies:ADDRESS   hash        ticket -> the reply, for one caller. Also a channel
    last_call:ADDRESS hash        call -> the number of a process's last call, and the tickets that it has taken

    If Redis evicts keys, the hashes also have the fields of engine/lua/end_held.lua.
"""


class ResultKeys:
    """The key of the result of one job."""

    __slots__ = ("result",)

    def __init__(self, prefix: str, job_id: str) -> None:
        self.result = f"{prefix}:{{r:{job_id}}}:result".encode()


class RequestKeys:
    """The keys of the requests to one queue."""

    __slots__ = ("bodies", "deadlines", "last_calls", "limit_names", "line", "reply_keys")

    def __init__(self, prefix: str, queue: str) -> None:
        base = f"{prefix}:{{r:requests:{queue}}}:".encode()
        self.line = base + b"line"
        self.bodies = base + b"bodies"
        self.deadlines = base + b"deadlines"
        self.limit_names = base + b"limit_names"
        self.reply_keys = base + b"replies:"  # these two are followed by an address
        self.last_calls = base + b"last_call:"

    @property
    def shared(self) -> tuple[bytes, ...]:
        """The keys that belong to no process."""
        return self.line, self.bodies, self.deadlines, self.limit_names

    def replies(self, address: str) -> bytes:
        return self.reply_keys + address.encode()

    def last_call(self, address: str) -> bytes:
        return self.last_calls + address.encode()

    def find_watched(self, address: str) -> bytes:
        """Return the key and channel of a caller's replies. With an empty `address`, return those of the line."""
        return self.replies(address) if address else self.line
