"""A reader who follows the lines of a graph finds the operations that the application has connected."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.console.graph import STEPS_MAX, arrange_steps
from redbroker.features.streams.state.description import Application, Operation, SubtopologyDescription

pytestmark = pytest.mark.slow


def application(parents: list[set[int]]) -> Application:
    operations = [
        Operation(name=str(number), operation="map", parents=[str(each) for each in before])
        for number, before in enumerate(parents)
    ]
    return Application(parts=[SubtopologyDescription(name="a", topics=[], operations=operations, stores={})])


@given(st.lists(st.sets(st.integers(0, 20), max_size=3), max_size=20))
def test_each_line_leads_from_an_operation_to_its_readers_and_through_no_other(drawn: list[set[int]]) -> None:
    parents = [{each % number for each in before if number} for number, before in enumerate(drawn)]
    rows = arrange_steps(application(parents))
    assert sorted(int(step.name) for step in rows) == list(range(len(parents)))
    above: dict[int, int] = {}  # the operation at the upper end of each line
    for step in rows:
        taken = {each.column for each in step.parents}
        passing = {each.column for each in step.passing}
        assert {above[column] for column in taken} == parents[int(step.name)]
        assert taken | passing == above.keys(), "no line ends without a reader"
        assert step.column not in passing
        above = {column: above[column] for column in passing} | ({step.column: int(step.name)} if step.readers else {})
    assert not above


def test_many_branches_need_two_lanes_and_a_huge_graph_is_not_drawn() -> None:
    assert {step.column for step in arrange_steps(application([set(), *[{0}] * 30]))} == {0, 1}
    chain = [set(), *({number} for number in range(STEPS_MAX))]
    assert len(arrange_steps(application(chain[:-1]))) == STEPS_MAX
    assert arrange_steps(application(chain)) == []
