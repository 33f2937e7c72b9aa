"""The overview can word each problem that a worker exports."""

from typing import get_args

from grafana.panels import DASHBOARDS
from grafana.problem_sentences import DETAILS, WORDINGS
from redbroker.admin.reports.problem_rows import Kind, Subject


def test_each_kind_has_a_sentence_and_a_remedy() -> None:
    assert set(WORDINGS) == {*get_args(Kind), "none"}
    assert all(wording.sentence and wording.remedy for wording in WORDINGS.values())


def test_each_subject_links_to_a_dashboard() -> None:
    assert set("|".join(DETAILS).split("|")) == set(get_args(Subject))
    assert {dashboard for dashboard, _ in DETAILS.values()} <= set(DASHBOARDS)
