# conftest.py
"""Gives the tests their own database."""

import os
import tempfile

os.environ["DATABASE_URL"] = f"sqlite:///{tempfile.mkdtemp()}/shop.db"
os.environ["MAIL_URL"] = "http://127.0.0.1:8025/mails"
