"""A finding about a resume reaches the journal as what it is."""

from types import SimpleNamespace

import unbroken
from tests.rigs.drivers import under_follow
from unbroken.core.journal.inexact import Finding, is_inexact
from unbroken.training.own_loops.findings import ResumeFindings


def test_only_a_measured_or_known_change_has_the_phrase_that_the_format_requires():
    findings = Finding.differed("a"), Finding.changed("b"), Finding.suspected("c")
    records = [finding.record(3) for finding in findings]
    assert [one.name for one in records] == ["diverged", "diverged", "unchecked"]
    assert [is_inexact([one.facts["reason"]]) for one in records] == [True, True, False]


def test_rank_0_journals_the_findings_of_all_ranks_once_and_logs_no_suspicion(capsys):
    common, of_last, late = Finding.suspected("a"), Finding.changed("b"), Finding.changed("c")
    journal = []
    session = SimpleNamespace(
        exchange=SimpleNamespace(rank=0, share=lambda own, _: [own, [common], [common, of_last]]),
        journal=SimpleNamespace(found=journal.append),
        context=SimpleNamespace(config=SimpleNamespace(is_rehearsal=False)),
        generation=SimpleNamespace(plan=None),
    )
    findings = ResumeFindings()
    findings.add(common, None)
    findings.opened(session)
    findings.share(session)
    findings.add(common, of_last, late)
    assert journal == [common, of_last, late]
    assert capsys.readouterr().err.splitlines() == [
        "unbroken: WARNING: inexact resume on rank 2: b.",
        "unbroken: WARNING: inexact resume: c.",
    ]


def test_a_later_finding_of_another_rank_reaches_the_certificate(tmp_path, runtime):
    def differ_late(run, place, model):
        if place == "step" and run.completed == 5:
            session = run._loop.session
            findings = ResumeFindings()
            other_rank = SimpleNamespace(
                exchange=SimpleNamespace(rank=2, share=lambda own, _: [own]),
                counters=session.counters,
                context=session.context,
                generation=session.generation,
            )
            findings.opened(other_rank)
            findings.share(other_rank)
            findings.add(Finding.differed("a cache has other rows"))

    under_follow(tmp_path / "run", differ_late, if_changed="lost")
    certificate = unbroken.open(tmp_path / "run").certify()
    assert certificate.grade == "inexact"
    assert certificate.resumes[0].reasons == ["a cache has other rows"]
