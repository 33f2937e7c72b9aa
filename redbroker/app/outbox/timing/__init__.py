"""When the relay reads its table: how an idle one learns of new rows, and how long a busy one lets them gather."""
