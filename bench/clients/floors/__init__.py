"""What some work costs at least: the same commands or downloads, without the code of RedBroker."""
