"""Programs of users that `make check` gives to the type checkers. They are never run.

A line with `# type: ignore[code]` is wrong on purpose. A checker that accepts it fails, because the comment is unused.
"""
