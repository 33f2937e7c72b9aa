"""Job queues: a topic whose records are jobs, and a share group whose members run them.

app/        declares, sends and runs jobs
admin/      what operators ask about queues, and their changes
requests/   the requests about queues on the Kafka port
remote/     the client of these requests, for `kafka://`
apis.py     the fields of these requests
storage/    jobs, results, limits, schedules and sets in Redis
lua/        the scripts of storage/
rules/      what needs no I/O

docs/internals/jobs.md draws the life of a job.
"""

from pathlib import Path

LUA = Path(__file__).with_name("lua")
"""The folder of this feature's scripts, for `script(name, LUA)`."""
