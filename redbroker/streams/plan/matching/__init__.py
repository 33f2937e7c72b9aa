"""Which stores, internal topics and joins are the same in two versions of an app."""
