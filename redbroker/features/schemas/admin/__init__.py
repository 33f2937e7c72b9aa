"""Values that have a schema, as commands and the console show them, and the corrected values of dead letters."""
