"""Runs the handlers of subscriptions.

consumer ──► reader.py ──► order/ ──► call/ ──► ../calls/chain.py ──► the user's function
                 └── committer.py, every 0.2 s ──► commit/ ──► consumer

Each folder imports only those below it:

start/    what a group checks before it reads; `formerly=`
call/     one call of a handler, and what becomes of its records: done, a retry, or a dead letter
commit/   stores what is done: the offset, and the notes in its metadata
order/    which record may start next, so that the records of a key stay in order

These files join them:

runner.py                          builds the parts of one subscription, and starts and stops them
reader.py                          polls the records, and knows how far each partition is done
pauses.py                          pauses a partition that is full, or whose next retry is not due
read_limits.py                     how far a partition is read past a record that waits
due_times.py                       when the records of retry topics are due
earlier_attempts.py                how a record goes on waiting that has failed for an earlier owner
committer.py                       decides when to commit
rebalances.py                      takes over partitions, and hands them on with a last commit
health.py, due_steps.py            the state for `app.health()`, and the steps whose delay is a stall
deleted_topics.py                  reports a topic that is deleted while it is read
erasures.py                        forgets the records that `topic erase` has removed
key_reporter.py, key_requests.py   show waiting keys to operators, and follow their requests

broadcast/ runs the handlers without a group, which need none of these files.

A declaration needs only these, which import none of the folders:

subscription.py, event_group.py    the options of `subscribe` and `group`, and their checks
batch_context.py                   what a batch handler gets instead of `Context`
handler_inbox.py                   what the option `inbox` needs; the inbox is in `features/outbox/inbox.py`
"""
