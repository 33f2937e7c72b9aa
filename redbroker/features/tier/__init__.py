"""Tiered storage: a bucket keeps the older records of tiered topics.

tier.py          the bucket as one worker uses it; start here
copying.py  reading.py  cleaning.py  checking.py   what the worker does with it, if `owner.py` lets it write
relay.py         how processes without access to the bucket get its records from workers
retention.py     deletes old records of tiered partitions
erasing.py       removes the records of a key from objects
snapshots.py  restoring.py  recovery.py            bring back what Redis has lost
bucket.py  objects.py  log_object.py               the object store, the names of objects, and their bytes
admin/           what operators ask about the bucket
lua/             the scripts

The engine gets its parts from `app/wiring/engine.py`. It keeps what all writes and reads must respect: the configs of a
tiered topic, and the offsets that are only in the bucket.
"""

from pathlib import Path

LUA = Path(__file__).with_name("lua")
"""The folder of this feature's scripts, for `script(name, LUA)`."""
