"""A simulation of a large cluster: `python -m bench.scale`. docs/operating.md has its method and its results."""
