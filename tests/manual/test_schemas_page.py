"""The first example of docs/guides/schemas.md prints what the page shows."""

import re
from typing import Any

import pytest

from tests.support.programs import ROOT


async def test_the_first_example_prints_what_the_page_shows(capsys: pytest.CaptureFixture[str]) -> None:
    page = (ROOT / "docs" / "guides" / "schemas.md").read_text()
    program = re.findall(r"^```python\n(.*?)^```", page, re.M | re.S)[0]
    [output] = re.findall(r"^\$ python avro_example.py\n(.*?)^```", page, re.M | re.S)
    names: dict[str, Any] = {"__name__": __name__}
    exec(compile(program, "schemas.md", "exec", dont_inherit=True), names)
    await names["main"]()
    assert capsys.readouterr().out == output
