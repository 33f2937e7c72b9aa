"""The short way for Produce and Fetch requests that repeat an earlier one."""
