"""A Django app: orders, and the mails for them."""
