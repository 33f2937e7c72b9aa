"""The tests of tasks that go through the outbox. They need outbox_settings.py."""

from datetime import timedelta

from django import tasks
from django.core import checks
from django.db import connection, transaction
from django.tasks import exceptions, signals
from django.test import TestCase
from django.utils import timezone

from .tasks import double, echo, fail, hourly, seen

backend = tasks.default_task_backend
outbox = backend.app.outbox("default")


class Added(TestCase):
    """`outbox.add` stores the tasks."""

    alias = "default"

    def setUp(self):
        seen.clear()
        self.app = tasks.task_backends[self.alias].app
        self.t = self.enterContext(self.app.test(start=timezone.now()))
        self.echo = echo.using(backend=self.alias)

    def store(self, task, *args, **kwargs):
        return outbox.add(connection, task, *args, **kwargs)

    def test_the_result_is_known_before_and_after_the_relay_has_sent_the_task(self):
        task = self.echo.using(queue_name="mails", priority=3, run_after=timedelta(hours=1))
        result = task.get_result(self.store(task, 1, to="ann", db=2))
        assert (result.status, result.args, result.kwargs) == ("READY", [1], {"to": "ann", "db": 2})
        assert (result.task.queue_name, result.task.priority) == ("mails", 3)
        self.t.advance(3400)
        assert task.get_result(result.id) == result and not seen
        self.t.advance(260)
        result.refresh()
        assert result.return_value == [[1], {"to": "ann", "db": 2}]

    def test_a_task_keeps_its_options(self):
        task = hourly.using(backend=self.alias)
        result_ids = [self.store(task, number) for number in range(3)]
        self.t.advance(2 * 86_400)
        assert [task.get_result(result_id).status for result_id in result_ids] == ["SUCCESSFUL", "SUCCESSFUL", "FAILED"]

    def test_an_error_is_in_the_result(self):
        task = fail.using(backend=self.alias)
        result_id = self.store(task, "key")
        self.t.settle()
        assert task.get_result(result_id).errors[0].exception_class is KeyError

    def test_a_task_does_not_run_after_a_rollback(self):
        with transaction.atomic():
            result_id = self.store(self.echo, 1)
            transaction.set_rollback(True)
        self.store(self.echo, 2)
        self.t.settle()
        assert seen == [2]
        self.assertRaises(exceptions.TaskResultDoesNotExist, self.echo.get_result, result_id)

    def test_a_task_can_be_cancelled_in_the_table(self):
        result_id = self.store(self.echo, 1)
        assert self.app.job(result_id).blocking.cancel()
        self.t.settle()
        assert self.echo.get_result(result_id).status == "FAILED" and not seen

    def test_the_signal_is_sent_once(self):
        def receive(task_result, **_):
            seen.append(task_result.id)

        signals.task_enqueued.connect(receive)
        self.addCleanup(signals.task_enqueued.disconnect, receive)
        assert seen == [self.store(self.echo)]


class Enqueued(Added):
    """The backend has the option `outbox`, so `enqueue` stores the tasks."""

    alias = "outbox"

    def store(self, task, *args, **kwargs):
        return task.enqueue(*args, **kwargs).id

    def test_mistakes_are_refused(self):
        for task in (double, self.echo):
            self.assertRaisesMessage(TypeError, "another app, or none", outbox.add, connection, task, 1)
        wrong = {"BACKEND": "redbroker.django_tasks.Backend", "OPTIONS": {"outbox": "other"}}
        with self.settings(TASKS={"default": wrong}):
            assert [error.id for error in checks.run_checks()] == ["redbroker.E001"]
