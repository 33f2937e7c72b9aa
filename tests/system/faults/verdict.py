"""What a check has found: anomalies by name, and how much was checked."""

from collections import Counter
from dataclasses import dataclass, field

EXAMPLES = 5


@dataclass(slots=True)
class Finding:
    """All anomalies with the same name and severity: their number, and a description of the first few."""

    name: str
    fatal: bool
    count: int = 0
    examples: list[str] = field(default_factory=list)


@dataclass(slots=True)
class Verdict:
    """The result of the checker: its findings, and how much it has checked."""

    findings: dict[tuple[str, bool], Finding] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    moves: Counter[str] = field(default_factory=Counter)
    """The number of moves of slots, by how they have ended."""
    notes: list[str] = field(default_factory=list)

    @property
    def valid(self) -> bool:
        """Whether there is no anomaly that the policy forbids."""
        return not any(finding.fatal for finding in self.findings.values())

    def fatal(self) -> dict[str, int]:
        """Forbidden anomalies: name -> count."""
        return {finding.name: finding.count for finding in self.findings.values() if finding.fatal}

    def tolerated(self) -> dict[str, int]:
        """Tolerated anomalies: name -> count."""
        return {finding.name: finding.count for finding in self.findings.values() if not finding.fatal}

    def add(self, name: str, fatal: bool, example: str, count: int = 1) -> None:
        """Add one anomaly, or several with one example."""
        finding = self.findings.setdefault((name, fatal), Finding(name, fatal))
        finding.count += count
        if len(finding.examples) < EXAMPLES:
            finding.examples.append(example)
