"""Runs the handlers of subscriptions.

consumer ──► runner.py ──► executor.py ──► processor.py ──► calls/chain.py ──► the user's function
                 │              ▲               ├── it fails ──► a retry or a dead letter, as `../retries.py` says
                 │              └───────────────┴── its key waits: waiting_keys.py
                 └── every 0.2 s ──► commits.py, done_notes.py ──► consumer

subscription.py, event_group.py           the options of `subscribe` and `group`, and their checks
batch_processor.py, batch_context.py      take the place of processor.py and `Context` for batches
batch_parts.py                            finds the records for which a batch handler raises
partition_work.py, backlog.py             the calls and the unfinished records of one partition
own_note.py, journal_writer.py            describe and store what is done beyond the offset; inherited_note.py reads it
record_outages.py, waiting_partition.py   which failure is an outage; when the whole partition waits for it
key_guard.py                              keeps a retry apart from the records of its key
skipped_events.py                         notes the events that have no handler
group_start.py, former_name.py            what a group checks before it reads; `formerly=`

The inbox, with `is_new` and its warnings, is in `features/outbox/inbox.py`.
"""
