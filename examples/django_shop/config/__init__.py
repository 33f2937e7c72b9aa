"""The settings of the project, and its app of RedBroker."""
