"""Formats the results of a check, for people and as JSON."""

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import TYPE_CHECKING

from redbroker.app.checking.disclosure import NOT_SHOWN
from redbroker.app.shapes.compare import decide_verdict
from redbroker.base.logs import escape_controls

if TYPE_CHECKING:
    from redbroker.app.checking.results import Result

MARKS = {"safe": "✓", "unknown": "?", "breaks": "✗"}
"""In the order of the output, so that the breaks are at the end of a pipeline's log."""
JSON_KINDS = {"may_be_missing": "missing", "renamed": "missing", "may_take_default": "unknown", "deleted": "missing"}
"""The kinds that only the rules distinguish, each with the wider kind that users' scripts get for it."""
SHOWN_FINDINGS_MAX = 10
EXAMPLE_CHARACTERS_MAX = 300


def format_text(results: Sequence[Result], storage: str) -> str:
    """Return the results, and a last line that counts them and names the cluster."""
    shown_results: list[Result] = []
    for result in results:
        shown_result = replace(result, service="")  # services with the same break share a summary that names them all
        if shown_result not in shown_results:
            shown_results.append(shown_result)
    lines = []
    for verdict in MARKS:
        for result in shown_results:
            if result.verdict == verdict:
                lines += _format_result(result)
    counts = Counter(result.verdict for result in shown_results)
    lines.append(f"{counts['safe']} safe, {counts['unknown']} unknown, {counts['breaks']} breaking, in {storage}")
    return "\n".join(map(escape_controls, lines))


def format_json(results: Sequence[Result], service: str, storage: str) -> str:
    """Return one object with the worst verdict and all results."""
    verdict = decide_verdict([finding for result in results for finding in result.findings])
    rows = [asdict(result) for result in results]
    for row in rows:
        for finding_row in row["findings"]:
            finding_row["kind"] = JSON_KINDS.get(finding_row["kind"], finding_row["kind"])
            if finding_row["example"] is NOT_SHOWN:
                finding_row["example"] = None
    document = {"verdict": verdict, "service": service, "storage": storage, "results": rows}
    return json.dumps(json.loads(json.dumps(document), parse_constant=str))  # JSON has no NaN


def _format_result(result: Result) -> list[str]:
    """Return the lines of a result: its findings with the breaks last, the advice, and an example of a break."""
    findings = sorted(result.findings, key=lambda finding: finding.is_break)[-SHOWN_FINDINGS_MAX:]
    details = [f"{finding.path} {finding.sentence.removesuffix('.')}." for finding in findings]
    if len(findings) < len(result.findings):
        details.insert(0, f"Of {len(result.findings):,} findings, which --format json lists:")
    if result.order:
        details[-1] += f" {result.order}"
    details += [f"{number}. {step}" for number, step in enumerate(result.steps, start=1)]
    if result.verdict == "breaks" and findings[-1].example is NOT_SHOWN:
        details.append("To see the record and its whole error, add --show-values.")
    elif result.verdict == "breaks" and findings[-1].kind != "deleted":
        example = json.dumps(findings[-1].example, ensure_ascii=False)
        if len(example) > EXAMPLE_CHARACTERS_MAX:
            example = example[:EXAMPLE_CHARACTERS_MAX] + "…"
        details.append(f"Example: {example}")
    return [f"{MARKS[result.verdict]} {result.topic}: {result.summary}", *(f"    {line}" for line in details)]
