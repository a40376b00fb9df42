"""A resume is called verified or inexact only on evidence (I34)."""

import pytest

from tests.rigs.memory_tier import MemoryTier
from tests.rigs.synthetic_run import SyntheticRun
from unbroken.checkpoint.certificate.certify import certify
from unbroken.cli.certify import answer
from unbroken.core.journal.events import COMPARED, CONTINUED, DIVERGED, UNCHECKED
from unbroken.core.journal.inexact import Finding

OLD_REASON = "inexact resume: table could not be restored"


def compared(*equal, generation=0):
    return COMPARED.record(4, {"generation": generation, "equal": list(equal), "close": []})


def saved_at_step_3():
    run = SyntheticRun(MemoryTier())
    run.begin()
    run.train(3)
    run.save()
    return run


def resume(run, *events, base=3, **options):
    run.begin(base, **options)
    for event in events:
        run.journal.add(event)
    run.train(2)
    run.journal.sync()


def finish(run):
    run.save()
    return certify(run.repository.tier)


@pytest.mark.parametrize(
    ("events", "verdict", "reasons"),
    [
        ([], "not verified", []),
        ([compared("batch")], "not verified", []),
        ([compared("batch", "loss")], "verified", []),
        ([compared("loss"), Finding.suspected("a").record(3)], "not verified", ["a"]),
        ([compared("loss"), Finding.differed("a").record(5)], "inexact", ["a"]),
        ([Finding.changed("a").record(3), Finding.suspected("b").record(3)], "inexact", ["a"]),
        ([DIVERGED.record(3, {"reason": OLD_REASON})], "inexact", ["table could not be restored"]),
        ([UNCHECKED.record(3, {"reason": "that a"})], "not verified", ["it is assumed that a"]),
    ],
)
def test_I34_the_verdict_follows_from_the_evidence(events, verdict, reasons):
    run = saved_at_step_3()
    resume(run, *events)
    certificate = finish(run)
    assert [(one.verdict, one.reasons) for one in certificate.resumes] == [(verdict, reasons)]
    assert certificate.grade == ("inexact" if verdict == "inexact" else "sequence")
    assert f"The resume from step 3 is {verdict}" in answer(certificate)


def test_a_changed_environment_may_matter_later():
    run = saved_at_step_3()
    resume(run, compared("loss"), differences=("torch 2.6 -> 2.7",))
    assert answer(finish(run)).endswith("is not verified: torch 2.6 -> 2.7.")


@pytest.mark.parametrize(("loss", "verdict"), [(None, "verified"), ("11" * 8, "inexact")])
def test_an_older_journal_is_judged_by_its_repeated_steps(loss, verdict):
    run = saved_at_step_3()
    run.train(1, loss=loss)
    run.journal.sync()
    resume(run)
    assert [one.verdict for one in finish(run).resumes] == [verdict]


@pytest.mark.parametrize(
    ("events", "verdict"), [([], "not verified"), ([compared("loss")], "verified")]
)
def test_a_second_resume_from_one_snapshot_is_as_good_as_the_first(events, verdict):
    run = saved_at_step_3()
    resume(run, *events)
    resume(run, compared("loss", generation=1))
    assert [(one.generation, one.verdict) for one in finish(run).resumes] == [(2, verdict)]


@pytest.mark.parametrize("loss", ["00" * 8, "7ff8" + "00" * 6], ids=["masked", "not reported"])
def test_a_loss_that_any_weights_give_verifies_nothing(loss):
    run = saved_at_step_3()
    run.train(1, loss=loss)
    run.journal.sync()
    run.begin(3)
    run.train(1, loss=loss)
    assert [one.verdict for one in finish(run).resumes] == ["not verified"]


def test_a_new_agent_and_a_launch_without_steps_are_no_resumes():
    run = saved_at_step_3()
    resume(run, CONTINUED.record(3, {"steps": 0}))
    run.save()
    run.begin(5)
    run.journal.sync()
    assert certify(run.repository.tier).resumes == []


def test_the_line_names_a_suspicion_among_several_resumes():
    run = saved_at_step_3()
    resume(run)
    run.save()
    resume(run, Finding.suspected("table could not be restored").record(5), base=5)
    assert answer(finish(run)).endswith(
        "not verified: 2 of 2. The resume from step 5 is not verified: table could not be restored."
    )
