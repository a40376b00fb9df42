"""A finding about a resume reaches the journal as what it is."""

from unbroken.core.journal.inexact import Finding, is_inexact


def test_an_older_release_reads_only_a_measured_or_known_change_as_inexact():
    findings = Finding.differed("a"), Finding.changed("b"), Finding.suspected("c")
    records = [finding.record(3) for finding in findings]
    assert [one.name for one in records] == ["diverged", "diverged", "unchecked"]
    assert [is_inexact([one.facts["reason"]]) for one in records] == [True, True, False]
