"""Events and jobs in the transactions of a service's own database: the outbox, its relay, and the inbox.

    outbox.py ──► events.py ──► a row in the user's transaction ──► relay.py: reader.py, dispatcher.py ──► the topic

outbox.py, inbox.py                   `app.outbox(…)`, and `app.inbox(…)` with `is_new`; tables.py has their tables
inbox_marks.py                        the one statement that marks events as handled
handler_transaction.py                runs a handler with `inbox=`; transaction_sends.py stores what it sends
group_watch.py, group_return.py       notice that the database has gone back, and follow it: see checkpoints.py
queue_watch.py                        notices that for a queue, and names the command that runs its jobs again
job_transaction.py                    lets it run a job
batch_transaction.py                  lets it run a batch; held_events.py inserts the sends of one together
send_ids.py                           the ids of what it sends, which are the same after a restore
added_tables.py                       whether the database has a table that its last migration may predate
other_writes.py, lost_events.py       slips: a write beside such a handler, and an event or send after the commit
lock.py, ownership.py, handover.py    which relay may send which rows
repairs.py, receipts.py               what Redis has lost. sent_rows.py and kept_runs.py keep the sent events
relay_producer.py, loss_reports.py    no send passes a loss, and the list of problems names it
wakeups.py, listener.py, pace.py      when the relay reads
database.py, dialects.py              SQL. connection.py, connector.py and open_transaction.py say what it needs
with_django/, with_sqlalchemy/        implement that. libraries.py chooses one, and the other is never imported
job_rows.py, unsent_jobs.py           rows that are jobs. For them, this feature imports `features/jobs`
rows.py                               for `redbroker outbox`, whose commands are in `app/commands/outbox`
"""
