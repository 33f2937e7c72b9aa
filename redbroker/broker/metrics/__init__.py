"""The metrics that a worker exports."""
