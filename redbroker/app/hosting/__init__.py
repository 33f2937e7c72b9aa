"""An app as a process: signals, probes and metrics."""
