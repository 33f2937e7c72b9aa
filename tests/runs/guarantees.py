"""The tests of the guarantees. `make test` runs them whatever they cost, so none of them may have the marker `slow`."""

GUARANTEES = (
    # the log
    "tests/engine/log/",
    "tests/engine/janitor/test_compaction.py",
    "tests/engine/janitor/test_retention.py",
    "tests/client/producer/",
    "tests/system/test_truncation.py",
    # groups and commits
    "tests/engine/groups/",
    "tests/machines/test_classic_group.py",
    "tests/machines/test_consumer_group.py",
    "tests/client/consumer/",
    "tests/app/handlers/test_commits.py",
    "tests/system/test_handlers_after_lost_commits.py",
    "tests/system/test_handlers_after_truncation.py",
    # transactions
    "tests/engine/transactions/",
    "tests/machines/test_transaction.py",
    "tests/app/sending/test_result_buffer.py",
    # locks
    "tests/engine/shares/",
    "tests/app/jobs/test_locked_partition.py",
    "tests/app/jobs/test_locks.py",
    # the outbox
    "tests/app/outbox/test_dispatcher.py",
    "tests/app/outbox/test_handover.py",
    "tests/app/outbox/test_outbox.py",
    "tests/app/outbox/test_ownership.py",
    "tests/app/outbox/test_relay.py",
    "tests/app/outbox/test_user_transactions.py",
    # the inbox
    "tests/app/outbox/test_handler_transaction.py",
    "tests/app/outbox/test_inbox.py",
    "tests/app/outbox/test_transaction_guard.py",
)
