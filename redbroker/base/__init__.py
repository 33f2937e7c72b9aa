"""Small tools that all layers use. They know nothing of Redis or of the settings."""
