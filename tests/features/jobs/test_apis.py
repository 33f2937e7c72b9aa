"""The APIs of jobs: what a worker and a client load of them."""

import pytest

from redbroker.broker.api import Api
from redbroker.cli.wiring import JOB_APIS
from redbroker.features.jobs import apis
from tests.support.programs import run_program


def test_a_worker_advertises_the_keys_and_versions_of_the_tables() -> None:
    declared = {api.key: api.advertised for api in vars(apis).values() if isinstance(api, Api)}
    assert {key: (api.low, api.high) for key, api in JOB_APIS.items()} == declared


@pytest.mark.slow
def test_a_worker_loads_an_api_of_jobs_at_its_first_request() -> None:
    program = """
import sys
from redbroker.broker.api import find_api
from redbroker.cli.wiring import JOB_APIS
assert find_api(3, JOB_APIS).name == "Metadata" and find_api(21_999, JOB_APIS) is None
assert "redbroker.features.jobs" not in sys.modules
print(*(find_api(key, JOB_APIS).handler.__name__ for key in JOB_APIS))
"""
    names = ["change_queue", "call_queues", "lock_jobs", "wait_for_result", "wait_for_requests"]
    assert run_program(program).split() == names


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["kafka", "redis"])
def test_a_declared_queue_loads_the_client_of_its_url_and_no_handler(scheme: str) -> None:
    program = """
import sys
from redbroker import RedBroker
app = RedBroker(sys.argv[1])
assert "redbroker.features.jobs" not in sys.modules
app.queue("mails")
print(*sys.modules)
"""
    modules = set(run_program(program, f"{scheme}://127.0.0.1:1").split())
    of_kafka_url = {"redbroker.features.jobs.remote.store", "redbroker.broker.api.share_fetch"}
    assert modules & of_kafka_url == (of_kafka_url if scheme == "kafka" else set())
    assert "redbroker.features.jobs.requests" not in modules
