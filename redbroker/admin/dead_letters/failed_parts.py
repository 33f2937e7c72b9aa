"""What to resend for a dead letter of a stream application."""

from redbroker.admin.dead_letters.letters import DeadLetter
from redbroker.base.hidden_headers import ORIGIN, remove_hidden_headers
from redbroker.base.retry_topics import RESUME_HEADERS
from redbroker.client.failure_headers import format_origin


def extract_failed_part(dead_letter: DeadLetter) -> DeadLetter:
    """Return what must be sent for a dead letter: itself, or the part of it that has failed in a stream application.

    A stream application can turn one record into several, of which only one fails. Resending the whole record would
    process the others twice. So the headers of such a dead letter (`RESUME_HEADERS`) have the topic, key and value of
    the failed part, and the result has these instead of its own. Like other records of an internal topic, the part
    names its original, which becomes the dead letter if the part fails again.
    """
    headers = dict(dead_letter.record.headers)
    if not headers.get(RESUME_HEADERS[0]):
        return dead_letter
    _, key, value = (headers.get(name) for name in RESUME_HEADERS)
    own_headers = remove_hidden_headers(dead_letter.record.headers)  # a producer can have forged them
    origin = format_origin(dead_letter.history).encode()
    record = dead_letter.record._replace(key=key, value=value, headers=[*own_headers, (ORIGIN, origin)])
    history = dead_letter.history._replace(topic=dead_letter.target)
    return DeadLetter(dead_letter.partition, record, history)
