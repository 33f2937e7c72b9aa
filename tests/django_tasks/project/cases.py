"""The tests of the project. Django's settings are global, so test_backend.py runs them in another process."""

import asyncio
import faulthandler
import json
import sys
from datetime import timedelta

from asgiref.sync import async_to_sync
from django import tasks
from django.core import checks
from django.tasks import exceptions, signals
from django.tasks.backends.immediate import ImmediateBackend
from django.test import SimpleTestCase
from django.utils import timezone

from redbroker import JobError, KafkaError, Retry, SoftTimeout
from redbroker.app.declarations.listing import iterate_declarations
from redbroker.django_tasks.results import _build_error
from tests.support.servers import wait_until

from .tasks import (
    call_bank,
    double,
    echo,
    fail,
    fail_thrice,
    hang,
    hang_in_child,
    hang_in_thread,
    hourly,
    no_task,
    released,
    second_time,
    seen,
    wait_alone,
    wait_too_long,
)

backend = tasks.default_task_backend
faulthandler.dump_traceback_later(90, exit=True)  # a run that hangs says where, and leaves no process


class ImmediateWithOptions(ImmediateBackend):
    """As in the manual."""

    task_class = backend.task_class


class InMemory(SimpleTestCase):
    def test_a_stored_error_with_a_module_that_is_gone_has_its_class(self):
        assert _build_error("redbroker.errors.KafkaError", traceback="").exception_class is KafkaError
        assert _build_error("shop.KafkaError", traceback="").exception_class_path == "shop.KafkaError"

    def setUp(self):
        seen.clear()
        self.t = self.enterContext(backend.app.test(start=timezone.now()))

    def after(self, result, seconds=0):
        self.t.settle()
        self.t.advance(seconds)
        result.refresh()
        return result

    def test_states_and_signals(self):
        def receive(task_result, **_):
            seen.append(task_result.status)

        for each in (signals.task_enqueued, signals.task_started, signals.task_finished):
            each.connect(receive)
            self.addCleanup(each.disconnect, receive)
        result = echo.using(queue_name="mails", priority=7).enqueue(2**70, job=("é", float("inf")))
        assert echo.get_result(result.id) == result and result.attempts == 0
        assert self.after(result).return_value == [[2**70], {"job": ["é", float("inf")]}]
        assert result.enqueued_at <= result.started_at <= result.finished_at and result.attempts == 1
        assert seen == ["READY", "RUNNING", 2**70, "SUCCESSFUL"]
        self.assertRaises(exceptions.TaskResultMismatch, fail.get_result, result.id)
        self.assertRaises(exceptions.TaskResultDoesNotExist, echo.get_result, "123")

    def test_delays(self):
        for after in (timedelta(hours=1), timezone.now() + timedelta(hours=2)):
            result = echo.using(run_after=after).enqueue()
            assert self.after(result, 3400).status == "READY"
            assert self.after(result, 260).status == "SUCCESSFUL"

    def test_priorities(self):
        for priority in (-5, 0, 5):
            echo.using(priority=priority).enqueue(priority)
        self.t.settle()
        assert seen == [5, 0, -5]

    def test_errors_are_final(self):
        for how, kind in {"key": KeyError, "exit": SystemExit, "set": TypeError, "large": ValueError}.items():
            result = self.after(fail.enqueue(how), 60)
            assert (result.status, result.attempts, result.errors[0].exception_class) == ("FAILED", 1, kind)
            assert result.errors[0].traceback.startswith("Traceback") and result.finished_at

    def test_another_attempt(self):
        result = self.after(second_time.enqueue(dies=False))
        assert (result.status, result.finished_at) == ("READY", None)
        assert self.after(result, 61).return_value == result.id and result.attempts == 2

    def test_an_outage_is_no_failure(self):
        def receive(task_result, **_):
            seen.append(task_result.status)

        signals.task_finished.connect(receive)
        self.addCleanup(signals.task_finished.disconnect, receive)
        options = {"retry": Retry(on=(), outage_on=(ConnectionError,))}
        self.enterContext(
            self.settings(TASKS={"default": {"BACKEND": "redbroker.django_tasks.Backend", "OPTIONS": options}})
        )
        self.t = self.enterContext(call_bank.get_backend().app.test(start=timezone.now()))
        result = self.after(call_bank.enqueue(), 10)
        assert result.status == "READY" and set(seen) == {"READY"}
        seen.append("bank is back")
        assert self.after(result, 5).status == "SUCCESSFUL" and result.attempts == 1
        assert self.t.failures

    def test_a_task_has_its_own_retry(self):
        def receive(task_result, **_):
            seen.append(task_result.status)

        signals.task_finished.connect(receive)
        self.addCleanup(signals.task_finished.disconnect, receive)
        result = self.after(fail_thrice.using(queue_name="mails").enqueue(), 60)
        assert (result.status, result.attempts) == ("FAILED", 3)
        assert seen == ["READY", "READY", "FAILED"]

    def test_a_task_has_its_own_rate_expiry_and_result(self):
        results = [hourly.using(priority=1).enqueue(number) for number in range(3)]
        unlimited = self.after(echo.enqueue("other"), 60)
        assert seen == [0, "other"]
        self.t.advance(2 * 86_400)
        assert [self.after(result).status for result in results] == ["SUCCESSFUL", "SUCCESSFUL", "FAILED"]
        self.assertRaises(exceptions.TaskResultDoesNotExist, unlimited.refresh)

    def test_a_wrong_option_is_refused_when_the_task_is_declared(self):
        with self.assertRaisesRegex(TypeError, "no option 'timeout'. Fix: choose from .*retry.*timeout_s"):
            tasks.task(timeout=5)(no_task)
        for name, value in {"timeout_s": "soon", "soft_timeout_s": 1, "retry": 3, "result": False, "rate": "x"}.items():
            with self.assertRaisesRegex(exceptions.InvalidTask, f"project.tasks.no_task: .*{name}"):
                tasks.task(**{name: value})(no_task)

    def test_the_test_backends_of_django_ignore_options(self):
        assert hourly.using(backend="at_once").enqueue(1).status == "SUCCESSFUL"
        with self.settings(TASKS={"default": {"BACKEND": "django.tasks.backends.dummy.DummyBackend"}}):
            assert fail_thrice.enqueue().task == fail_thrice
            self.assertRaises(TypeError, tasks.task(timeout_s=5), no_task)  # as the manual says
        with self.settings(TASKS={"default": {"BACKEND": "project.cases.ImmediateWithOptions"}}):
            assert tasks.task(timeout_s=5)(no_task).enqueue().status == "SUCCESSFUL"

    def test_the_queues_can_be_listed_for_the_check_of_changes(self):
        declarations = iterate_declarations(backend.app._declared)
        read_topics = [declaration.topic for declaration in declarations if declaration.role == "read"]
        assert sorted(read_topics) == ["default", "mails"]

    def test_cancel(self):
        result = echo.enqueue(1)
        backend.app.job(result.id).blocking.cancel()
        assert self.after(result).errors[0].exception_class is JobError and not seen

    def test_a_job_can_only_name_a_task(self):
        call = {"args": [1], "kwargs": {}, "priority": 0, "run_after": None, "enqueued_at": None}
        for path in ("project.tasks.echo", "project.tasks.no_task", "this.s"):
            value = json.dumps({"function": path, "arguments": call}).encode()
            sent = backend.app.queues["default"].blocking.send(value, result=True)
        self.t.settle()
        self.assertRaisesMessage(exceptions.TaskResultDoesNotExist, "no task this.s", backend.get_result, sent.id)
        assert seen == [1] and "this" not in sys.modules

    def test_checks(self):
        options = [{"OPTIONS": each} for each in ({"concurency": 1}, {"result": "soon"}, {"retry": 3})]
        for wrong in ({"QUEUES": []}, {"QUEUES": ["a b"]}, *options):
            with self.settings(TASKS={"default": {"BACKEND": "redbroker.django_tasks.Backend", **wrong}}):
                assert [each.id for each in checks.run_checks()] == ["redbroker.E001"], wrong


class WithWorker(SimpleTestCase):
    def test_results_of_another_process(self):
        later = echo.using(run_after=timezone.now() + timedelta(days=1)).enqueue("later")
        failed = fail.enqueue("key")
        doubled = async_to_sync(double.using(backend="default").aenqueue)(21)
        wait_until(lambda: all(result.refresh() or result.is_finished for result in (failed, doubled)), 60)
        assert doubled.return_value == 42
        assert failed.errors[0].exception_class is KeyError
        assert async_to_sync(echo.aget_result)(later.id) == later

    def test_a_task_has_its_own_time_limits(self):
        in_child = hang_in_child.enqueue()
        in_thread = hang_in_thread.using(queue_name="mails").enqueue()
        wait_until(lambda: all(result.refresh() or result.is_finished for result in (in_child, in_thread)), 60)
        assert in_child.errors[0].exception_class is SoftTimeout
        assert in_thread.status == "FAILED" and "hang_in_thread took longer" in in_thread.errors[0].traceback
        assert in_thread.errors[0].exception_class is TimeoutError


class WithThreads(SimpleTestCase):
    def test_limits_of_tasks_whose_threads_wait(self):
        def receive(task_result, **_):
            finished_ids.append(task_result.id)

        def send_and_release():
            late = wait_too_long.enqueue()
            alone = [wait_alone.enqueue(number) for number in range(2)]
            wait_until(lambda: seen and (late.refresh() or late.status == "FAILED"), 60)
            assert len(seen) == 1
            released.set()
            wait_until(lambda: all(result.refresh() or result.is_finished for result in alone), 60)
            assert sorted(finished_ids) == sorted(result.id for result in alone)

        async def work():
            async with backend.app:
                await asyncio.to_thread(send_and_release)

        finished_ids = []
        signals.task_finished.connect(receive)
        asyncio.run(work())


class WithProcesses(SimpleTestCase):
    def test_results_of_another_process_that_dies_once(self):
        later = echo.using(run_after=timezone.now() + timedelta(days=1)).enqueue("later")
        killed = second_time.enqueue(dies=True)
        failed = fail.enqueue("key")
        doubled = async_to_sync(double.using(backend="default").aenqueue)(21)
        wait_until(lambda: all(each.refresh() or each.is_finished for each in (killed, failed, doubled)), 60)
        assert (killed.return_value, killed.attempts, doubled.return_value) == (killed.id, 2, 42)
        assert failed.errors[0].exception_class is KeyError
        assert async_to_sync(echo.aget_result)(later.id) == later


class WithLimits(SimpleTestCase):
    def test_a_task_is_interrupted(self):
        hung = hang.enqueue()
        doubled = double.using(backend="default").enqueue(21)
        wait_until(lambda: all(result.refresh() or result.is_finished for result in (hung, doubled)), 60)
        assert hung.errors[0].exception_class is SoftTimeout
        assert hung.errors[0].exception_class_path == "redbroker.SoftTimeout"
        assert doubled.return_value == 42
