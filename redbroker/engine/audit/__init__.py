"""Who changed what: the notes of commands and apps, and the stored audit log."""
