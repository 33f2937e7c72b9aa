"""What an app does for jobs with a `unique` key. Redis decides which of them are stored, and when they start."""
