"""Share groups (KIP-932): many members read a partition together, record by record."""
