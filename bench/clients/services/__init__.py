"""Whole services, with handlers, queues and streams together."""
