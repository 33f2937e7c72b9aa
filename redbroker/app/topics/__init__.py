"""Creates the topics of an app: those that it declares, and those for its own work."""
