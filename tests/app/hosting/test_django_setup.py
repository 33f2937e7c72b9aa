"""A Django project that names its settings in the module of its app, as projects with Celery do."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import ROOT
from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow


BROKER = """
import os
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings")
from redbroker import RedBroker, Retry
app = RedBroker()
tasks = app.queue("tasks", retry=Retry(on=()))
if __name__ == "__main__":
    app.run(queues=["tasks"])
"""
SETTINGS = """
INSTALLED_APPS = ["shop"]
LOGGING = {"version": 1}
"""
APPS = """
from django.apps import AppConfig
class Shop(AppConfig):
    name = "shop"
    def ready(self):
        import shop.jobs
"""
JOBS = """
from {} import tasks
@tasks.function(every="1s")
def charge():
    raise ValueError("the card has expired")
"""
RUN = ["-m", "redbroker", "run", "config.broker:app"]


class Project:
    """The files of the project, in a temporary folder."""

    def __init__(self, folder: Path, url: str) -> None:
        self.folder = folder
        self.environment = os.environ | {"REDBROKER_STORAGE_URL": url, "PYTHONPATH": str(ROOT)}
        self.environment.pop("DJANGO_SETTINGS_MODULE", None)
        self.write("config/broker.py", BROKER)
        self.write("config/settings.py", SETTINGS)
        self.write("shop/__init__.py", "")
        self.write("shop/apps.py", APPS)
        self.write("shop/jobs.py", JOBS.format("config.broker"))

    def write(self, name: str, text: str) -> None:
        (self.folder / name).parent.mkdir(exist_ok=True)
        (self.folder / name).write_text(text)

    def run_until(self, expected: str, *arguments: str) -> str:
        """Run Python until it has printed `expected`, and return its output."""
        path = self.folder / "log"
        command = [sys.executable, *arguments]
        with path.open("w") as log:
            process = subprocess.Popen(command, cwd=self.folder, env=self.environment, stdout=log, stderr=log)
        try:
            wait_until(lambda: expected in path.read_text() or process.poll() is not None, timeout_s=60)
        finally:
            process.kill()
            process.wait()
        assert expected in path.read_text()
        return path.read_text()


@pytest.fixture
def project(tmp_path: Path, valkey: Server) -> Project:
    return Project(tmp_path, valkey.url)


@pytest.mark.parametrize(
    "arguments",
    [
        RUN,
        ["-m", "config.broker"],
        ["broker.py"],
        ["-c", "from config.broker import app; app.run()"],
        ["-c", "from config.broker import app; import django; django.setup(); app.run()"],
    ],
)
def test_jobs_run_and_their_dead_letters_are_logged(project: Project, arguments: list[str]) -> None:
    if arguments == ["broker.py"]:
        project.write("broker.py", BROKER)
        project.write("shop/jobs.py", JOBS.format("broker"))
    assert "nothing to run" not in project.run_until("dead letter", *arguments)


def test_the_start_is_logged_if_the_variable_is_exported(project: Project) -> None:
    project.environment["DJANGO_SETTINGS_MODULE"] = "config.settings"
    project.run_until("Starts as process", *RUN)


def test_other_commands_know_the_functions(project: Project) -> None:
    project.run_until("charge", "-m", "redbroker", "asyncapi", "config.broker:app")


def test_a_service_with_nothing_to_run_says_so(project: Project) -> None:
    project.write("shop/apps.py", "")
    project.run_until("WARNING config.broker:app The app has nothing to run", *RUN)


def test_wrong_settings_stop_only_an_app_that_has_no_other_work(project: Project) -> None:
    project.write("config/settings.py", "import lost_module")
    assert "continues" not in project.run_until("No module named 'lost_module'", *RUN)
    project.write("config/broker.py", BROKER + "import shop.jobs")
    assert project.run_until("dead letter", *RUN).count("Django cannot be set up") == 1


def test_a_service_with_other_work_names_its_queues_without_functions(project: Project) -> None:
    project.write("config/broker.py", BROKER + 'app.queue("mails")')
    output = project.run_until("does not run their jobs: mails.", *RUN)
    assert "INFO    config.broker:app This process has no functions" in output
