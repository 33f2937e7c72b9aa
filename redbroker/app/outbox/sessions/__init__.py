"""What only the sessions of SQLAlchemy need: the choice of a connection, and turns for concurrent sends."""
