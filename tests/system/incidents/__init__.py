"""Causes incidents on real servers, and notes what a person then gets to see; see docs/internals/faults.md."""
