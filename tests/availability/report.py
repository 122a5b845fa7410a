"""Collects the verdicts, and prints the table."""

from collections import Counter
from dataclasses import dataclass

# From the best to the worst. A cell of the table shows the worst of its paths and deadlines.
OK = "ok"
WORSE = "worse"
NOT_JUDGED = "not judged"
FAILED = "FAILED"
BROKEN = "BROKEN"
VERDICTS = (OK, WORSE, NOT_JUDGED, FAILED, BROKEN)
NOT_JUDGED_SHARE_MAX = 0.25


@dataclass(frozen=True)
class Finding:
    row: str
    path: str
    column: str
    verdict: str
    reason: str = ""


def verdicts(violations, shortfalls, regressions, starved):
    """The (verdict, reason) of one client. A lack of CPU excuses all but violations, and takes no pass away."""
    found = [(OK, ""), *((FAILED, reason) for reason in violations)]
    if starved:
        return found + [(NOT_JUDGED, f"{reason}; but {starved}") for reason in shortfalls + regressions]
    return found + [(FAILED, reason) for reason in shortfalls] + [(WORSE, reason) for reason in regressions]


def table(findings):
    cells = {}
    for finding in findings:
        cells.setdefault(finding.row, {}).setdefault(finding.column, []).append(finding.verdict)
    columns = list(dict.fromkeys(finding.column for finding in findings))
    lines = [["fault", *columns]]
    lines += [[row, *(max(cell[column], key=VERDICTS.index) for column in columns)] for row, cell in cells.items()]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)


def reasons(findings):
    """One line for all clients that have the same reason."""
    columns = {}
    for finding in findings:
        if finding.verdict != OK:
            columns.setdefault((finding.verdict, finding.row, finding.path, finding.reason), []).append(finding.column)
    return [f"{verdict}: {row}, {path}, {' '.join(who)}: {why}" for (verdict, row, path, why), who in columns.items()]


def summary(findings, deciding_columns):
    """Returns a line, and whether the run has passed. It counts each row, path and client once."""
    cases = {}
    for finding in findings:
        if finding.column in deciding_columns:
            cases.setdefault((finding.row, finding.path, finding.column), []).append(finding.verdict)
    counts = Counter(max(verdicts, key=VERDICTS.index) for verdicts in cases.values())
    is_judged = counts[NOT_JUDGED] <= NOT_JUDGED_SHARE_MAX * len(cases)
    line = "availability: " + ", ".join(f"{counts[verdict]} {verdict.lower()}" for verdict in VERDICTS)
    if not is_judged:
        line += "; too many are not judged, so run it on an idle machine"
    return line, is_judged and not counts[FAILED] and not counts[BROKEN]


def figures(column, deadline, observation, terms):
    """A service's latencies, and its failures by the second after the last fault."""
    took = sorted(call.took * 1000 for call in observation.calls)
    failed = Counter(int((call.start - terms.last_fault) // 1) for call in observation.calls if call.error)
    latencies = f"median {took[len(took) // 2]:.0f} ms, p90 {took[len(took) * 9 // 10]:.0f} ms, max {took[-1]:.0f} ms"
    losses = f"failed {dict(sorted(failed.items()))}"
    return f"  {column:16} {deadline:3} s: {len(took)} calls, {latencies}, {losses}"
