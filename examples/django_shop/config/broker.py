"""The app and its queues. All processes import this; it connects when it is first used."""

from redbroker import RedBroker

app = RedBroker(delivery_timeout_ms=5_000, max_block_ms=2_000)  # the address is in REDBROKER_STORAGE_URL
mails = app.queue("mails", concurrency=4)
