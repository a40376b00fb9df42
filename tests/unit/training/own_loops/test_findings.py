"""A finding about a resume reaches the journal as what it is."""

from types import SimpleNamespace

from unbroken.core.journal.inexact import Finding, is_inexact
from unbroken.training.own_loops.findings import ResumeFindings


def test_an_older_release_reads_only_a_measured_or_known_change_as_inexact():
    findings = Finding.differed("a"), Finding.changed("b"), Finding.suspected("c")
    records = [finding.record(3) for finding in findings]
    assert [one.name for one in records] == ["diverged", "diverged", "unchecked"]
    assert [is_inexact([one.facts["reason"]]) for one in records] == [True, True, False]


def test_rank_0_logs_and_journals_the_findings_of_all_ranks_once(capsys):
    common, of_last, late = Finding.suspected("a"), Finding.differed("b"), Finding.changed("c")
    journal = []
    session = SimpleNamespace(
        exchange=SimpleNamespace(rank=0, share=lambda own, _: [own, [common], [common, of_last]]),
        journal=SimpleNamespace(note=journal.append),
        counters=SimpleNamespace(step=3),
    )
    findings = ResumeFindings()
    findings.add(common, None)
    findings.share(session)
    findings.add(common, of_last, late)
    assert list(map(Finding.of_record, journal)) == [common, of_last, late]
    assert capsys.readouterr().err.splitlines() == [
        "unbroken: This resume is not verified: a.",
        "unbroken: WARNING: inexact resume on rank 2: b.",
        "unbroken: WARNING: inexact resume: c.",
    ]
