"""The tests of the guarantees. `make test` runs them whatever they cost, so none of them may have the marker `slow`."""

GUARANTEES = (
    # the log
    "tests/engine/log/",
    "tests/engine/janitor/test_compaction.py",
    "tests/engine/janitor/test_compaction_model.py",
    "tests/engine/janitor/test_retention.py",
    "tests/engine/janitor/test_retention_model.py",
    "tests/client/producer/",
    "tests/system/test_truncation.py",
    "tests/system/test_lost_keys.py",
    "tests/system/test_unconfirmed_records.py",
    # groups and commits
    "tests/engine/groups/",
    "tests/machines/test_classic_group.py",
    "tests/machines/test_classic_members.py",
    "tests/machines/test_consumer_group.py",
    "tests/machines/test_migration.py",
    "tests/client/consumer/",
    "tests/app/handlers/test_commits.py",
    "tests/system/test_first_positions.py",
    "tests/system/test_recreated_topics.py",
    "tests/system/test_handlers_after_reset.py",
    "tests/system/test_handlers_after_lost_commits.py",
    "tests/system/test_handlers_after_truncation.py",
    # transactions
    "tests/engine/transactions/",
    "tests/machines/test_transaction.py",
    "tests/machines/test_transaction_model.py",
    "tests/remote/test_transactions.py",
    "tests/app/sending/test_result_buffer.py",
    "tests/system/test_transactions_after_snapshots.py",
    # locks
    "tests/engine/shares/",
    "tests/app/jobs/test_locked_partition.py",
    "tests/app/jobs/test_locks.py",
    "tests/system/test_jobs_after_truncation.py",
    # the outbox
    "tests/app/outbox/test_dispatcher.py",
    "tests/app/outbox/test_handover.py",
    "tests/app/outbox/test_lock.py",
    "tests/app/outbox/test_outbox.py",
    "tests/app/outbox/test_ownership.py",
    "tests/app/outbox/test_reader.py",
    "tests/app/outbox/test_relay.py",
    "tests/app/outbox/test_user_transactions.py",
    "tests/app/outbox/test_wakeups.py",
    # the inbox
    "tests/app/outbox/test_handler_transaction.py",
    "tests/app/outbox/test_inbox.py",
    "tests/app/outbox/test_transaction_guard.py",
)
