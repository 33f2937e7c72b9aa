"""The fast path, without a task, for the Produce and Fetch requests that clients repeat most."""
