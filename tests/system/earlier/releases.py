"""The release whose examples and manual must keep working, and how its own tests run with today's package."""

LAST_RELEASE = "de9a0886"
"""The commit of the newest release in CHANGELOG.md. `make release` updates from it."""

TESTS = (
    "tests/examples/test_*.py",
    "tests/manual/test_*_page.py",
    "tests/manual/test_handler_pages.py::test_the_tests_of_the_guide_pass",
    "tests/manual/test_handler_pages.py::test_the_clients_of_the_guide_run",
    "tests/manual/test_handler_pages.py::test_services_with_shared_declarations_exchange_records",
    "tests/manual/test_handler_pages.py::test_a_stream_has_the_types_of_a_shared_declaration",
    "tests/manual/test_outbox_pages.py",
    "tests/**/test_*port.py::test_the_commands_of_the_manual_work",
    "tests/**/test_asyncapi.py::test_the_example_of_the_guide",
)
"""The tests of the release that run its examples or the code of its manual."""

DESELECTED = (
    # These would check that today's classes are documented completely, so each new method would fail them.
    "tests/manual/test_sdk_page.py::test_the_example_of_a_class_uses_all_its_methods_and_runs",
    "tests/manual/test_streams_page.py::test_the_reference_is_complete",
    # This compares today's docstrings with the release's reference, and runs no program.
    "tests/manual/test_sdk_page.py::test_the_reference_keeps_the_indentation_of_an_example",
    # This needs Apache Kafka. The case `worker` runs the same block.
    "tests/manual/test_apache_kafka_page.py::test_the_service_of_the_page_handles_an_order[kafka]",
    # This needs Redis 8.4.
    "tests/manual/test_grow_and_shrink_page.py::test_move_slots_fails_if_the_move_is_cancelled",
    # This needs virtual time. The other tests of the page run the same blocks.
    "tests/manual/test_stream_operations_page.py::test_with_idle_the_application_can_run_during_the_import",
    # The case with short outages runs the same code.
    "tests/examples/test_django_shop.py::test_each_order_gets_one_invoice_after_a_kill_and_outages[40]",
)
"""The tests that do not run, although TESTS selects them."""

NOT_RUN = {
    "docs/reference/sdk-*.md": "signatures, fragments, and two examples that run only with their indentation restored",
}
"""Why code of the release may not run, by its file. Other Python code that has not run is a failure."""

EDITS = {
    # Tests listen only on loopback.
    'script.replace("redis://': 'script.replace("0.0.0.0", "127.0.0.1").replace("redis://',
    # Inner names that have changed.
    "from redbroker.app.earlier_attributes import ATTRIBUTES": "ATTRIBUTES = {}",
    "from redbroker.django_tasks.framework import tasks": "from django import tasks",
    "from redbroker.broker.api import load_apis": "from redbroker.cli.wiring import load_apis",
    "import Api, load_apis": "import Api; from redbroker.cli.wiring import load_apis",
    "Script, list_script_files": "LUA, Script, list_script_files",
    "list_script_files()": 'list_script_files(LUA.parents[1].glob("**/lua"))',
    'sys.modules["redbroker.engine.scripts"].all_scripts()': "pass",  # it only filled a cache
    # The clients and the engine get the features from the wiring.
    "from redbroker.client.connection import Connection": "from redbroker import Connection",
    "from redbroker.client.consumer.consumer import Consumer": "from redbroker import Consumer",
    "redbroker.engine import Engine": "redbroker.engine import Engine; import redbroker.app.wiring.engine as wired",
    " Engine.open(": " wired.open_engine(",
    " Engine.in_memory(": " wired.open_in_memory(",
    # The Kafka port gets the features as an argument.
    "from redbroker.broker.server ": (
        "from redbroker.cli.wiring import BROKER_EXTENSIONS; from redbroker.broker.server "
    ),
    "Server(engine, settings)": "Server(engine, settings, BROKER_EXTENSIONS)",
    "serving(engine, given)": "serving(engine, given, BROKER_EXTENSIONS)",
    "serving(engine, Settings(**options))": "serving(engine, Settings(**options), BROKER_EXTENSIONS)",
    "self.client_id, **fields))": "self.client_id, **fields), BROKER_EXTENSIONS.apis)",
    "self._frames.get())[4:])": "self._frames.get())[4:], BROKER_EXTENSIONS.apis)",
}
"""Strings that are replaced in the folder `tests` of the release. A name that the manual shows does not belong here."""

UPGRADE_STEPS = {
    "`from django.tasks import task`": {"from django_tasks import task": "from django.tasks import task"},
    "Read `t.failures`": {
        'assert not t.records("payments.dlq")': 'assert t.failures and not t.records("payments.dlq")',
        'assert not t.records("billing.dlq")': 'assert bool(t.failures) != is_decoded and not t.records("billing.dlq")',
        'assert "the mail server" in names': 'assert t.failures and "the mail server" in names',
    },
    # So the later records of the key do not fail as well.
    "A `Retry` keeps the order of a key": {
        '[*["OperationalError"] * 2, "ValueError"]': '["OperationalError", "ValueError"]',
    },
    # The pod has none of the variables of the tests.
    "`CONFIG SET appendonly yes`": {
        '    namespace = Namespace(tmp_path, read("kubernetes/service/deployment.yaml")': (
            '    valkey.command("CONFIG", "SET", "appendonly", "yes")\n'
            '    namespace = Namespace(tmp_path, read("kubernetes/service/deployment.yaml")'
        ),
    },
    "`produce --csv` names the header": {
        'assert command(*shlex.split(example)).err == ""': "assert command(*shlex.split(example)).code == 0",
    },
    '`grace="0s"` for the earlier results': {
        'windowed_by(tumbling("1d"))': 'windowed_by(tumbling("1d", grace="0s"))',
        'windowed_by(tumbling("1h"),': 'windowed_by(tumbling("1h", grace="0s"),',
        'windowed_by(hopping("1h", "5m"))': 'windowed_by(hopping("1h", "5m", grace="0s"))',
        'within="10m", idle=': 'within="10m", grace="0s", idle=',
    },
}
"""Words of CHANGELOG.md, each with the strings that this step replaces in the release's manual, examples and tests."""

UPGRADE_VARIABLES = {"REDBROKER_STORAGE_URL": "embedded:", "REDBROKER_STORAGE_DISPOSABLE": "true"}
"""The upgrade steps that set an environment variable."""
