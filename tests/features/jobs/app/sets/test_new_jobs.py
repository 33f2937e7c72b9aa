"""A retry in another process recognises the calls of the first attempt."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


PROGRAM = """
from pydantic import BaseModel
from redbroker import RedBroker
from redbroker.features.jobs.app.sets.additions import MemberAdditions

class Page(BaseModel):
    tags: frozenset[str]

@RedBroker().queue("pages").function
def read(tags: set[str], page: Page, sizes: dict[str, int], order: list[int]): ...

tags = set("abcdefgh")
for order in [1, 2], [2, 1]:
    job = read._build_set_job((tags, Page(tags=tags), dict.fromkeys(tags, 1), order), {})
    print(MemberAdditions("adder").append(job))
print(job.value)
"""


def run_with_hash_seed(seed: str) -> list[bytes]:
    environment = os.environ | {"PYTHONHASHSEED": seed}
    return subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment).splitlines()


def test_the_order_of_a_list_matters_but_not_that_of_a_set() -> None:
    *tokens, value = run_with_hash_seed("1")
    *other_tokens, other_value = run_with_hash_seed("2")
    assert value != other_value
    assert tokens == other_tokens
    assert len(set(tokens)) == 2
