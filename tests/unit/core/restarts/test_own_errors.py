"""I33: the restart policy finds out by experiment whether an error is unbroken's."""

from msgspec.structs import replace

from unbroken.core.restarts.failures import Failure
from unbroken.core.restarts.own_errors import in_force_after
from unbroken.core.restarts.restart_policy import Options, decide, exit_code
from unbroken.core.restarts.step_down import StepDown, Suspect
from unbroken.diagnosis.causes import Cause

DATA = StepDown("data", "the training data")
HOOK = StepDown("hook", "log_files")
PLAIN = StepDown("snapshots", "/run")
ERROR = Failure(at_s=0, codes=((0, 1),), rank=0, error="exit code 1: KeyError", kind="script")
KILL = Failure(at_s=0, codes=((0, -9),), rank=0, error="SIGKILL", step=7)


def ours(part, **fields):
    return replace(ERROR, suspect=Suspect(part=part, **fields))


class Launch:
    def __init__(self, *failures, **options):
        self.history, self.decisions, self.in_force = [], [], ()
        for failure in failures:
            history = [*self.history, failure]
            verdict = decide(0, history, Options(**options), step_downs=self.in_force)
            self.history.append(verdict.applied_to(failure))
            self.in_force = in_force_after(self.history[-1], self.in_force)
            self.decisions.append(verdict.decision)

    @property
    def blamed(self):
        return Cause.of(self.history[-1], "").kind


def test_one_error_gives_nothing_up():
    assert Launch(KILL, ours(DATA)).in_force == ()


def test_a_refusal_steps_down_although_the_blamed_rank_has_another_exit_code():
    launch = Launch(replace(ours(PLAIN), codes=((0, 1), (1, 4))))
    assert launch.in_force == (PLAIN,) and launch.decisions == ["restart"]


def test_the_second_error_steps_down_for_the_rest_of_the_launch():
    launch = Launch(KILL, ours(DATA), ours(DATA), replace(KILL, step=9))
    assert launch.in_force == (DATA,) and set(launch.decisions) == {"restart"}


def test_an_error_that_moves_to_another_part_steps_down_again_at_once():
    assert Launch(ours(DATA), ours(DATA), ours(PLAIN)).in_force == (DATA, PLAIN)


def test_a_part_that_is_left_out_and_still_fails_stops_the_job():
    launch = Launch(*3 * [ours(HOOK)])
    assert launch.decisions[-1] == "stop" and launch.blamed == "unbroken"


def test_a_job_that_may_not_step_down_stops_without_blaming_the_script():
    launch = Launch(*3 * [ours(PLAIN, may_step_down=False)])
    assert launch.decisions == ["restart", "restart", "stop"] and launch.in_force == ()
    assert launch.blamed == "unbroken" and exit_code(launch.history, None) == 5


def test_a_job_without_restarts_gives_nothing_up():
    launch = Launch(ours(DATA), ours(DATA), max_restarts=1)
    assert launch.decisions == ["restart", "stop"] and launch.in_force == ()


def test_an_error_that_goes_on_without_its_suspect_is_the_scripts():
    launch = Launch(ours(PLAIN), ours(PLAIN), ERROR)
    assert launch.in_force == () and launch.blamed == "script"


def test_a_part_that_was_cleared_is_not_suspected_again():
    at_step = [replace(one, step=7) for one in (ours(HOOK), ours(HOOK), ERROR, ours(HOOK))]
    launch = Launch(*at_step, same_step=4)
    assert launch.in_force == () and launch.decisions[-1] == "stop" and launch.blamed == "script"


def test_a_mistake_that_was_not_ours_ends_with_the_scripts_exit_code():
    suspected = replace(ours(StepDown("snapshots", "/run")), is_mistake=True)
    launch = Launch(suspected, suspected, ERROR)
    assert launch.decisions == ["restart", "restart", "stop"]
    assert exit_code(launch.history, None) == 1


def test_a_guess_is_dropped_if_the_error_came_before_any_restore():
    guess = replace(ours(PLAIN, is_guess=True), step=7)
    launch = Launch(replace(ERROR, step=7), guess, guess)
    assert launch.in_force == () and launch.decisions[-1] == "stop" and launch.blamed == "script"
