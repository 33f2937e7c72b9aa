"""The command `manage.py work [QUEUE …]`."""

from config.broker import app
from django.core.management import BaseCommand


class Command(BaseCommand):
    """Runs jobs until SIGTERM or Ctrl-C."""

    def add_arguments(self, parser):
        parser.add_argument("queues", nargs="*", help="Default: all.")

    def handle(self, *args, queues, **options):
        app.run(queues=queues or None)
