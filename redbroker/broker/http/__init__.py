"""The HTTP port: metrics, health probes and the way to the console."""
