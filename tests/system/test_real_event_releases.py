"""Compares consecutive releases of a public package of events, in both directions. They are downloaded from PyPI."""

import importlib
import subprocess
import sys
import warnings
import zipfile
from collections import Counter
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import Any, get_args, get_origin

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, EmailStr

from redbroker.app.shapes.describe import describe_read
from tests.app.shapes.referee import judge

PACKAGE = "ghga_event_schemas"
# On import, these releases only define classes. Read the code of another before you add it.
VERSIONS = (
    *("0.5.0", "0.5.1", "0.6.0", "0.6.1", "0.7.2", "0.7.3", "0.7.4", "0.8.0", "0.10.1", "0.11.0", "0.13.0"),
    *("0.13.1", "0.13.2", "0.13.3", "0.13.4", "0.13.5", "1.0.0", "2.0.0", "3.0.0", "3.1.0"),
)


def load_release(version: str, folder: Path) -> dict[str, type[BaseModel]]:
    """Download a release as a wheel, so that no installer of it runs, and return its models by name."""
    download = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--only-binary=:all:", "-d", str(folder)]
    subprocess.run([*download, f"{PACKAGE}=={version}"], check=True, timeout=120)
    [wheel] = folder.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder, [name for name in archive.namelist() if name.startswith(PACKAGE)])
    with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the older ones were written for pydantic 1
        patch.syspath_prepend(folder)
        try:
            module = importlib.import_module(f"{PACKAGE}.pydantic_")
        finally:
            for name in [name for name in sys.modules if name.startswith(PACKAGE)]:
                del sys.modules[name]
    return {name: cls for name, cls in vars(module).items() if is_model(cls) and cls is not BaseModel}


def is_model(annotation: Any) -> bool:
    return isinstance(annotation, type) and issubclass(annotation, BaseModel)


def make_strategy(annotation: Any) -> st.SearchStrategy[Any]:
    if is_model(annotation):
        fields = {name: make_strategy(field.annotation) for name, field in annotation.model_fields.items()}
        if "upload_date" in fields and annotation.model_fields["upload_date"].annotation is str:
            fields["upload_date"] = st.datetimes().map(datetime.isoformat) | st.text()
        return st.fixed_dictionaries(fields).map(lambda values: annotation.model_construct(**values))
    if get_origin(annotation) is list:
        return st.lists(make_strategy(get_args(annotation)[0]), max_size=2)
    if get_origin(annotation) is dict:
        return st.dictionaries(st.text(), st.none() | st.integers() | st.text(), max_size=2)
    if annotation is EmailStr:
        return st.text("abc", min_size=1).map("{}@example.com".format)
    return st.from_type(annotation)


def draw_values(model: type[BaseModel]) -> list[Any]:
    values = []

    @settings(max_examples=20, deadline=None, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
    @given(make_strategy(model))
    def collect(value: Any) -> None:
        values.append(value)

    collect()
    return values


@pytest.mark.long
@pytest.mark.timeout(900)
def test_at_most_one_in_ten_real_pairs_is_unknown(tmp_path: Path) -> None:
    releases = [load_release(version, tmp_path / version) for version in VERSIONS]
    values = {model: draw_values(model) for release in releases for model in release.values()}
    verdicts: Counter[str] = Counter()
    changed_verdicts: Counter[str] = Counter()
    decoded_total = 0
    for old, new in pairwise(releases):
        for name in old.keys() & new.keys():
            for sender, reader in ((old[name], new[name]), (new[name], old[name])):
                has_validator = "upload_date" in sender.model_fields
                comparison, decoded_count = judge(sender, reader, values[sender], exact_examples=not has_validator)
                assert decoded_count or comparison.verdict != "safe", name
                decoded_total += decoded_count
                verdicts[comparison.verdict] += 1
                if describe_read(sender) != describe_read(reader):
                    changed_verdicts[comparison.verdict] += 1
    print(f"all: {verdicts}, changed: {changed_verdicts}, decoded values: {decoded_total}")
    assert min(changed_verdicts["safe"], changed_verdicts["breaks"]) > 0
    assert verdicts["unknown"] <= verdicts.total() / 10
