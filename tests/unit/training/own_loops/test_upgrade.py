"""A loop's run without a loop version continues under today's rules."""

from unittest import mock

from tests.rigs.scripts_in_process import Script
from unbroken.training.own_loops import loop_state
from unbroken.training.own_loops.driver import OwnLoopDriver


def test_only_the_first_resume_of_an_old_run_is_inexact(tmp_path, runtime):
    new_options = OwnLoopDriver.new_options

    def old_options(*args):
        return {key: one for key, one in new_options(*args).items() if key != "loop_version"}

    script = Script(tmp_path, "for step in range(15):\n    update(torch.randn(4, 8))")
    with (
        mock.patch.object(OwnLoopDriver, "new_options", old_options),
        mock.patch.object(loop_state, "is_old", lambda options: False),
    ):
        script.attached(fail_after=5)
    script.attached(fail_after=5)
    assert script.attached() == script.plain()
    first, second = script.certificate().resumes
    assert first.verdict == "inexact" and not second.reasons
    assert "0.1.0" in first.reasons[0]
