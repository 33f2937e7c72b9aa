"""The short way, without a task, for the Produce and Fetch requests that clients repeat most."""
