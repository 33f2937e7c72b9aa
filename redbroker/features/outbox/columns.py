"""The tables and their columns.

redbroker_outbox   events that are not sent: see `Event`. After a failure, a row has `error` and `retry_ms`
redbroker_sent     events that are sent, in case Redis loses them: see `sent_rows.py`
redbroker_relay    one row: which process sends, and until when
redbroker_inbox    what handlers have handled, and until when that is kept
redbroker_groups   the id of the database, and how far each partition is handled: see `checkpoint_rows`

All times are those of the database, in ms since 1970.
"""

TABLES = {
    "redbroker_outbox": {
        "id": "serial",
        "event_id": "text",
        "topic": "text",
        "key_hash": "number",
        "key": "bytes",
        "value": "bytes",
        "details": "text",
        "added_ms": "number",
        "retry_ms": "number",
        "error": "text",
    },
    "redbroker_sent": {
        "id": "number",
        "event_id": "text",
        "topic": "text",
        "key_hash": "number",
        "key": "bytes",
        "value": "bytes",
        "details": "text",
        "sent_ms": "number",
        "run": "text",
        "run_position": "number",
        "whole_ms": "number",
    },
    "redbroker_relay": {"id": "text", "owner": "text", "until_ms": "number"},
    "redbroker_inbox": {"id": "text", "expires_ms": "number"},
    "redbroker_groups": {"id": "text", "stamp": "number", "progress": "text"},
}
NULLABLE_COLUMNS = ("key", "value", "retry_ms", "error")
INDEXED_COLUMNS = ("whole_ms", "retry_ms", "expires_ms")
