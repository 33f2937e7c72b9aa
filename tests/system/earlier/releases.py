"""The releases whose examples and manual must keep working, and how their own tests run with today's package."""

RELEASES = {
    "0.7.0": "c5f2ad04",
    "0.8.0": "984bcab9",
    "0.9.0": "00e529e4",
    "0.10.0": "6f0c4520",
    "0.11.0": "4305c641",
    "0.12.0": "de9a0886",
}
"""The commit of each release, as in docs/guides/install.md. `make release` updates from the last one."""

TESTS = (
    "tests/examples/test_*.py",
    "tests/manual/test_*_page.py",
    "tests/manual/test_handler_pages.py::test_the_tests_of_the_guide_pass",
    "tests/manual/test_handler_pages.py::test_the_clients_of_the_guide_run",
    "tests/manual/test_handler_pages.py::test_services_with_shared_declarations_exchange_records",
    "tests/manual/test_handler_pages.py::test_a_stream_has_the_types_of_a_shared_declaration",
    "tests/manual/test_outbox_pages.py",
    "tests/system/test_*_page.py",
    "tests/**/test_*port.py::test_the_commands_of_the_manual_work",
    "tests/**/test_asyncapi.py::test_the_example_of_the_guide",
)
"""The tests of a release that run its examples or the code of its manual."""

DESELECTED = (
    # These would check that today's classes are documented completely, so each new method would fail them.
    "tests/manual/test_sdk_page.py::test_the_example_of_a_class_uses_all_its_methods_and_runs",
    "tests/manual/test_streams_page.py::test_the_reference_is_complete",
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
"""Why code of a release may not run, by its file. Other Python code that has not run is a failure."""

RESTORE_ADVICE = r're.sub(r"dlq retry (\S+ \S+)", r"dlq resend \1 --only-failed-group", {})'
"""Code that words the advice in an output as 0.9.0 did. The old tests then run the old command."""

COMMITS_WITH_OLD_ADVICE = (RELEASES["0.7.0"], RELEASES["0.8.0"], RELEASES["0.9.0"])
ADVICE_EDITS = {
    "output = run_command(line)": "output = " + RESTORE_ADVICE.format("run_command(line)"),
    "all(expected in done.stdout": "all(expected in " + RESTORE_ADVICE.format("done.stdout"),
}
"""Further EDITS for only these commits. Since then, a trace advises a shorter command for the same repair."""

EDITS = {
    # Tests listen only on loopback.
    'script.replace("redis://': 'script.replace("0.0.0.0", "127.0.0.1").replace("redis://',
    # Inner names that have changed.
    "tests.clients": "tests.manual",
    "redbroker.engine.cluster.": "redbroker.engine.metadata.",
    "redbroker.reports.applications": "redbroker.features.streams.admin.applications",
    "from redbroker.streams.shape_warnings": (
        "from redbroker.features.streams.declare.topology import find_plan\n"
        "from redbroker.features.streams.advice.shape_warnings"
    ),
    "list_shape_warnings(app.topology": "list_shape_warnings(find_plan(app.topology)",
    "import applications_of": "import get_application_store as applications_of",
    "import context_of, mock_client": "import extract_context as context_of, get_mock_client as mock_client",
    "import field_of": "import make_user_field as field_of",
    "import KafkaError, raised": "import KafkaError, value_or_raise as raised",
    "import mock_client": "import get_mock_client as mock_client",
}
"""Strings that are replaced in the folder `tests` of each release. Its examples and its manual are never edited.

A name that users rely on does not belong here: if it is gone, restore it.
"""
