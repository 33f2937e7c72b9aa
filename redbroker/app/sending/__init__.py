"""How the records of an app reach its producer: from handlers, threads and other event loops."""
