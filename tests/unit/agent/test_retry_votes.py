"""Retry in place only when nobody applied the step."""

from __future__ import annotations

from unbroken.agent.retry_votes import VERDICT_TIMEOUT_S, Decision, RetryVotes
from unbroken.core.limits import MAX_JOURNAL_LINE_BYTES
from unbroken.core.protocol.messages import Refuse

ALL = {0, 1, 2}


def refusal(rank: int, step: int = 5, attempt: int = 0, generation: int = 1) -> Refuse:
    return Refuse(
        generation=generation, step=step, attempt=attempt, rank=rank, reason=f"gloo on {rank}"
    )


def refuse_all(
    refusals: RetryVotes, ranks: list[int], step: int = 5, attempt: int = 0
) -> Decision | None:
    verdict = None
    for rank in ranks:
        assert verdict is None
        verdict = refusals.refuse(refusal(rank, step, attempt), ALL, 3, 100.0)
    return verdict


def test_all_members_refused_so_the_step_is_tried_again() -> None:
    refusals = RetryVotes()
    verdict = refuse_all(refusals, [2, 0, 1])
    assert verdict is not None
    assert (verdict.verdict.retry, verdict.verdict.attempt, verdict.ranks) == (True, 1, [0, 1, 2])
    assert (verdict.step, verdict.attempt, verdict.reasons["2"]) == (5, 0, "gloo on 2")
    second = refuse_all(refusals, [0, 1, 2], attempt=1)
    assert second is not None
    assert (second.verdict.retry, second.verdict.attempt) == (True, 2)


def test_a_member_that_leaves_ends_the_hope_also_for_those_who_speak_later() -> None:
    refusals = RetryVotes()
    assert refuse_all(refusals, [0]) is None
    verdict = refusals.left(2)
    assert verdict is not None
    assert (verdict.verdict.retry, verdict.ranks) == (False, [0])
    late = refusals.refuse(refusal(1), {0, 1}, 3, 100.0)
    assert late is not None
    assert (late.verdict.retry, late.ranks) == (False, [1])


def test_a_member_that_is_absent_already_denies_at_once() -> None:
    verdict = RetryVotes().refuse(refusal(0), {0, 1}, 3, 100.0)
    assert verdict is not None
    assert not verdict.verdict.retry
    assert "rank 2 is gone" in verdict.verdict.reason


def test_a_member_that_applied_the_step_denies_before_and_after() -> None:
    refusals = RetryVotes()
    assert refuse_all(refusals, [0, 1]) is None
    assert refusals.applied(1, 4) is None
    verdict = refusals.applied(1, 5)
    assert verdict is not None
    assert (verdict.verdict.retry, verdict.ranks) == (False, [0, 1])
    other = RetryVotes()
    assert other.applied(1, 5) is None
    denied = other.refuse(refusal(0), ALL, 3, 100.0)
    assert denied is not None
    assert not denied.verdict.retry


def test_different_attempts_never_agree() -> None:
    refusals = RetryVotes()
    assert refuse_all(refusals, [0, 1]) is None
    verdict = refusals.refuse(refusal(2, step=6), ALL, 3, 100.0)
    assert verdict is not None
    assert (verdict.verdict.retry, verdict.ranks) == (False, [0, 1, 2])


def test_I11_patience_ends() -> None:
    refusals = RetryVotes()
    deadlines = [refusals.deadline_s]
    assert refuse_all(refusals, [0, 1]) is None
    deadlines.append(refusals.deadline_s)
    assert deadlines == [None, 100.0 + VERDICT_TIMEOUT_S]
    assert refusals.expire(100.0 + VERDICT_TIMEOUT_S - 1) is None
    verdict = refusals.expire(100.0 + VERDICT_TIMEOUT_S)
    assert verdict is not None
    assert not verdict.verdict.retry
    assert refusals.expire(1e9) is None


def test_a_new_generation_forgets_the_old_one() -> None:
    refusals = RetryVotes()
    refusals.applied(1, 9)
    assert refuse_all(refusals, [0]) is not None
    refusals.opened()
    assert refusals.refuse(refusal(0, generation=2), ALL, 3, 100.0) is None


class Counted(set):
    lookups = 0

    def __contains__(self, rank):
        self.lookups += 1
        return super().__contains__(rank)


def test_a_vote_of_many_ranks_visits_each_twice_and_fits_a_journal_line() -> None:
    refusals, members = RetryVotes(), Counted(range(4000))
    for rank in range(4000):
        reason = "peer reset" if rank < 3000 else f"{rank} " + "x" * 4000
        decision = refusals.refuse(
            Refuse(generation=1, step=5, attempt=0, rank=rank, reason=reason), members, 4000, 100.0
        )
    assert decision.verdict.retry and members.lookups == 2 * 4000
    assert decision.reasons["0-2999"] == "peer reset" and decision.reasons["3000"].startswith(
        "3000 x"
    )
    assert decision.reasons["3062-3999"] == "other reasons"
    assert len(str(decision.reasons)) < MAX_JOURNAL_LINE_BYTES / 32


def test_a_rank_that_went_unnoticed_during_the_vote_denies_the_retry() -> None:
    refusals = RetryVotes()
    assert refuse_all(refusals, [0, 1]) is None
    assert "rank 1 is gone" in refusals.refuse(refusal(2), {0, 2}, 3, 100.0).verdict.reason


def test_why_a_member_left_is_told_to_those_who_refused_before_and_after() -> None:
    refusals = RetryVotes()
    assert refusals.left(2, "OSError: wet disk") is None
    early = refusals.refuse(refusal(0), ALL, 3, 100.0)
    assert early is not None
    assert "rank 2 is gone: OSError: wet disk" in early.verdict.reason, (
        "it is connected still, and will not speak"
    )
    waiting = RetryVotes()
    assert refuse_all(waiting, [0, 1]) is None
    late = waiting.left(2, "OSError: wet disk")
    assert late is not None
    assert "rank 2 is gone: OSError: wet disk" in late.verdict.reason
    refusals.opened()
    assert refuse_all(refusals, [0, 1]) is None, "the next generation has another rank 2"


def test_the_rank_that_said_why_is_named_before_those_that_merely_went_after_it() -> None:
    refusals = RetryVotes()
    refusals.left(2, "OSError: wet disk")
    refusals.left(1)
    denied = refusals.refuse(refusal(0), {0}, 3, 100.0)
    assert denied is not None
    assert "rank 2 is gone: OSError: wet disk" in denied.verdict.reason
