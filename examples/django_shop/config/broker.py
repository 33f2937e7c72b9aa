"""The app, its queues and its outbox. All processes import this; it connects when it is first used."""

import os

from redbroker import RedBroker

app = RedBroker(os.environ["REDBROKER_STORAGE_URL"], delivery_timeout_ms=5_000, max_block_ms=2_000)
billing = app.queue("billing", concurrency=4, drain_s=20)
outbox = app.outbox("default")  # the alias in DATABASES
