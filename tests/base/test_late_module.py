"""A late import spares the garbage collector, and leaves it as the program has set it."""

import gc
import sys
import weakref
from collections.abc import Callable, Iterator
from gc import freeze
from pathlib import Path
from types import ModuleType

import pytest

from redbroker.base.late_module import import_late


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], ModuleType]]:
    """A function that imports a source. The collector is as in a new process, and is restored afterwards."""

    def load_source(source: str) -> ModuleType:
        (tmp_path / "late.py").write_text(source)
        return import_late.__wrapped__("late")

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(gc, "freeze", freeze)  # other tests run without it
    was_enabled = gc.isenabled()
    was_frozen = gc.get_freeze_count()
    gc.unfreeze()
    gc.enable()
    yield load_source
    sys.modules.pop("late", None)
    if was_frozen:
        gc.freeze()
    else:
        gc.unfreeze()
    if was_enabled:
        gc.enable()
    else:
        gc.disable()


def test_nothing_is_collected_during_an_import_or_because_of_it(load: Callable[[str], ModuleType]) -> None:
    module = load("import gc; before = gc.get_stats(); lists = [[] for _ in range(20_000)]; after = gc.get_stats()")
    assert module.before == module.after
    assert not any(young is module.lists for young in gc.get_objects(generation=0))
    assert (gc.isenabled(), gc.get_freeze_count()) == (True, 0)


def test_garbage_is_collected_after_an_import_that_fails(load: Callable[[str], ModuleType]) -> None:
    class Garbage:
        """A class is part of a cycle."""

    garbage = weakref.ref(Garbage)
    with pytest.raises(ZeroDivisionError):
        load("1 / 0")
    del Garbage
    gc.collect()
    assert gc.isenabled()
    assert garbage() is None


def test_a_disabled_collector_stays_disabled(load: Callable[[str], ModuleType]) -> None:
    gc.disable()
    load("")
    assert not gc.isenabled()


def test_frozen_objects_stay_frozen(load: Callable[[str], ModuleType]) -> None:
    gc.freeze()
    load("")
    assert gc.get_freeze_count()
