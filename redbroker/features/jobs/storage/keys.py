"""The Redis key of a job's state, and what it holds.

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

The replies to the requests of one process are also published on the channel rb:{replies:ADDRESS}, see replies.py.
"""


class ResultKeys:
    """The key of the result of one job."""

    __slots__ = ("result",)

    def __init__(self, prefix: str, job_id: str) -> None:
        self.result = f"{prefix}:{{r:{job_id}}}:result".encode()


def build_replies_channel(prefix: str, address: str) -> bytes:
    """Return the channel for the replies to one process."""
    return f"{prefix}:{{replies:{address}}}".encode()
