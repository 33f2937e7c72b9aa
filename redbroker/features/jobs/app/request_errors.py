"""What `Queue.request` raises if it gets neither a reply nor an answer."""

from redbroker.features.jobs.app.job_results import JobError

__all__ = ["RequestFailed", "RequestTimeout"]


class RequestFailed(JobError):
    """`Queue.request` raises it if the function has failed with an error that is not in `answers=`.

    It is also raised if the process of the function has ended meanwhile, or if the reply has another type. The request
    is not tried again. The message has the class and the message of the function's error: do not show it in public.
    """


class RequestTimeout(TimeoutError):
    """`Queue.request` raises it if no reply has come within `timeout`.

    The request does not start any more. But it may have run, or may still be running. The message says what is known.
    """
