"""What an app does against duplicate jobs and sets. Redis decides which of them are stored, and when they start."""
