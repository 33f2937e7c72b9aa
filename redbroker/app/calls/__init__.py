"""Calls the user's functions: in the event loop, in a thread or in a child process."""
