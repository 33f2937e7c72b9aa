"""`redbroker doctor` names a slow build of Python, and no other one."""

import pytest

from redbroker.admin.doctor.interpreter import describe_interpreter

PYENV = "'--prefix=/home/me/.pyenv/versions/3.14.1' '--enable-shared' 'LDFLAGS=-L/home/me/.pyenv/versions/3.14.1/lib'"


def test_a_build_by_pyenv_is_named_with_the_command_that_replaces_it() -> None:
    assert describe_interpreter("3.14.1", PYENV) == (
        "3.14.1, built without optimizations: a worker needs up to a fifth more processor time; fix:"
        " PYTHON_CONFIGURE_OPTS=--enable-optimizations pyenv install --force 3.14.1"
    )


@pytest.mark.parametrize(
    "options",
    [
        PYENV + " '--enable-optimizations'",
        "'--enable-shared' '--prefix=/usr' '--without-ensurepip'",  # Debian, which optimises with `make profile-opt`
        "'--enable-optimizations' '--with-lto' '--enable-shared'",  # the image python:3.14
        "'--prefix=/install' '--enable-optimizations'",  # uv
        "",  # Windows
    ],
)
def test_other_builds_are_not(options: str) -> None:
    assert describe_interpreter("3.14.1", options) == "3.14.1"
