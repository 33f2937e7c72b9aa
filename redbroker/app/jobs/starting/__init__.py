"""The jobs that a process holds, and the rule for their start."""
