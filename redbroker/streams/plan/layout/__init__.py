"""Which nodes share a subtopology, and the copies that cut cycles of internal topics."""
