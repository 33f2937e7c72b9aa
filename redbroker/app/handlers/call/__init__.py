"""One call of a handler, and what becomes of its records: done, a retry, or a dead letter.

record_processor.py   handles one record
batch_processor.py    handles a batch
processor.py          what both have in common
handler_functions.py  the user's functions, and which one is for a record
decoder.py            decodes a record; one that cannot be decoded, or has no handler, ends there
failed_attempts.py    after a failure: the next attempt, or a dead letter
dead_letters.py       stores dead letters; a record waits while its dead letter is refused
retry_log.py          the log line for a failed record that has another attempt
requested_records.py  the records that an operator has asked to try now or to give up
batch_parts.py        the records that a call of a batch handler leaves to do, and their halves
batch_results.py      what a batch handler sends with `exactly_once`
send_memory.py        what failed attempts have stored, so that the next one does not send it again
result_sender.py      sends what a handler returns to the topic `to`
record_outages.py     which failure is an outage, and which records wait for its end
"""
