"""Background work: retention and compaction of the logs, and sweeps of the caches."""
