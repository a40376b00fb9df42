"""Which line of a stack is named as the script's."""

import sysconfig

from unbroken.diagnosis.stacks import Frame, script_line

COMMAND = Frame(f"{sysconfig.get_path('scripts')}/tune", 10, "<module>")
IN_PROGRAM = Frame("/env/site-packages/recipes/full.py", 272, "fit")
IN_TORCH = Frame("/env/site-packages/torch/_tensor.py", 5, "backward")


def test_an_installed_program_is_named_by_its_own_line_and_not_by_its_entry_point():
    assert script_line([IN_TORCH, IN_PROGRAM, COMMAND]) == "recipes/full.py:272 (fit)"
    assert script_line([IN_TORCH, COMMAND]) == "tune:10"


def test_the_users_script_comes_before_a_library():
    assert script_line([IN_PROGRAM, Frame("/project/bin/train", 7, "<module>")]) == "train:7"
