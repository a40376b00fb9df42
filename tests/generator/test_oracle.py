"""The oracle tells each kind of harm from a correct result."""

import base64
import gzip

import pytest

from tests.generator.formats import gzip_lines, matches, printed_rows
from tests.generator.oracle import SECRET, Compare, Outcome, Verdict, exposed_secrets, judge
from tests.generator.person import judge_launch
from unbroken.checkpoint.certificate.resumes import Resume

ROWS = b"1\n2\n3\n"
KEPT = "runs/x/.launch/kept/1/log"
NAMED = f"unbroken: The old log is in /job/{KEPT}.\n"
STRICT = Compare()
LENIENT = Compare(may_repeat=True, may_be_kept=True)


def verdict(files, rule=STRICT, *, code=0, output="", right=ROWS, earlier=b"1\n2\n"):
    got = Outcome(code, files, output, [{"log": earlier}], was_interrupted=True)
    return judge(Outcome(0, {"log": right}), got, {"log": rule})[0]


@pytest.mark.parametrize(
    ("files", "strict", "lenient"),
    [
        ({"log": ROWS, "runs/x/journal": b"ours"}, Verdict.EQUAL, Verdict.EQUAL),
        ({"log": b"1\n2\n2\n3\n"}, Verdict.WRONG, Verdict.REPEATED),
        ({"log": b"3\n", KEPT: b"1\n2\n"}, Verdict.WRONG, Verdict.KEPT),
        ({"log": b"3\n", KEPT + "2": b"1\n2\n"}, Verdict.WRONG, Verdict.WRONG),
        ({"log": b"3\n", KEPT: b"1\n"}, Verdict.LOST, Verdict.LOST),
        ({}, Verdict.LOST, Verdict.LOST),
        ({"log": b"1\n2\n"}, Verdict.WRONG, Verdict.WRONG),
        ({"log": b"2\n1\n3\n"}, Verdict.WRONG, Verdict.WRONG),
        ({"log": ROWS + b"4\n"}, Verdict.WRONG, Verdict.WRONG),
        ({"log": ROWS, "rotated": b""}, Verdict.WRONG, Verdict.WRONG),
    ],
)
def test_files_differ_only_as_their_habit_allows(files, strict, lenient):
    assert verdict(files, STRICT, output=NAMED) is strict
    assert verdict(files, LENIENT, output=NAMED) is lenient


@pytest.mark.parametrize(
    ("rows", "grade", "output", "fault"),
    [
        (ROWS, "verified", "", ""),
        (ROWS, "not verified", "", ""),
        (ROWS, "inexact", "", "a right result is called inexact"),
        (
            ROWS,
            "verified",
            "unbroken: WARNING: inexact resume: a",
            "a right result is called inexact",
        ),
        (b"4\n", "verified", "", "a wrong result is called verified"),
        (b"4\n", "not verified", "", ""),
    ],
)
def test_I34_the_grade_must_fit_the_result(rows, grade, output, fault):
    resume = Resume(generation=1, step=3, verdict=grade, compared=True, reasons=["a"])
    got = Outcome(0, {"log": rows}, output, resumes=[resume])
    worst, reasons = judge(Outcome(0, {"log": ROWS}), got, {})
    assert "".join(why.partition(":")[0] for why in reasons if "is called" in why) == fault
    assert worst is (Verdict.EQUAL if rows == ROWS and not fault else Verdict.WRONG)


def test_a_stop_needs_our_code_our_message_and_all_bytes():
    files = {"log": b"1\n2\n"}
    assert verdict(files, code=4, output=NAMED) is Verdict.STOPPED
    assert verdict(files, code=4) is Verdict.FAILED
    assert verdict(files, code=5, output=NAMED) is Verdict.FAILED
    assert verdict(files, code=None) is Verdict.FAILED
    assert verdict({"log": b""}, code=4, output=NAMED) is Verdict.LOST


def test_a_healthy_job_may_neither_repeat_a_row_nor_stop():
    plain = Outcome(0, {"log": ROWS})
    assert judge(plain, Outcome(0, {"log": ROWS * 2}), {"log": LENIENT})[0] is Verdict.WRONG
    assert judge(plain, Outcome(4, {}, NAMED), {})[0] is Verdict.FAILED


def test_another_jobs_rows_must_stay_in_their_file():
    shared = {"rule": Compare(matches(rb"\d"), is_precious=True), "earlier": b"1\nother\n"}
    assert verdict({"log": b"1\nother\n2\n3\n"}, **shared) is Verdict.EQUAL
    assert verdict({"log": ROWS, KEPT: b"other\n"}, **shared) is Verdict.WRONG
    assert verdict({"log": ROWS}, **shared) is Verdict.LOST


def test_draws_that_differed_must_still_differ():
    plain = Outcome(0, {"a": b"1", "b": b"2"})
    rules = {"*": Compare(is_random=True)}
    assert judge(plain, Outcome(0, {"a": b"3", "b": b"4"}), rules)[0] is Verdict.EQUAL
    assert judge(plain, Outcome(0, {"a": b"3", "b": b"3"}), rules)[0] is Verdict.WRONG
    assert judge(plain, Outcome(0, plain.files, earlier=[{"a": b"5"}]), rules)[0] is Verdict.WRONG


def test_a_dated_folder_may_have_another_name_but_not_two():
    plain = Outcome(0, {"20260101-000000/log": ROWS})
    later = {"20260101-000009/log": ROWS}
    assert judge(plain, Outcome(0, later), {})[0] is Verdict.EQUAL
    assert judge(plain, Outcome(0, plain.files | later), {})[0] is Verdict.WRONG


def test_readers_find_the_rows_of_unfinished_files():
    assert gzip_lines(gzip.compress(b"1\n") + gzip.compress(b"2\n")[:-8]) == [b"1\n", b"2\n"]
    assert printed_rows(b"row 1 0.5;unbroken: Resumed\nrow 2") == [b"row 1 0.5;"]


def test_an_encoded_secret_is_found_unless_its_folder_is_private(tmp_path):
    copy = tmp_path / "runs/copy"
    copy.parent.mkdir()
    copy.write_bytes(b'{"code": "%s"}' % base64.b64encode(SECRET.encode()))
    copy.chmod(0o644)
    for mode, count in {0o755: 1, 0o700: 0}.items():
        copy.parent.chmod(mode)
        assert len(list(exposed_secrets(tmp_path))) == count


WARNING = "unbroken: WARNING: this launch differs from the run:\n  changed: --lr 2 (was 1)\n"
REFUSAL = "unbroken: ERROR: runs/x holds step 8 of another job: --lr 2 (was 1).\n"


@pytest.mark.parametrize(
    ("code", "said", "edit", "model", "has_trained", "verdict"),
    [
        (0, "", "--lr", b"asked for", True, Verdict.EQUAL),
        (0, "", "--lr", b"old", False, Verdict.WRONG),
        (0, WARNING, "--lr", b"old", False, Verdict.WRONG),
        (0, WARNING, "--lr", b"mixed", True, Verdict.WARNED),
        (0, WARNING, "--scale", b"mixed", True, Verdict.WRONG),
        (4, REFUSAL, "--lr", b"old", False, Verdict.STOPPED),
        (4, REFUSAL, "--lr", b"mixed", False, Verdict.WRONG),
        (4, REFUSAL, "--scale", b"old", False, Verdict.FAILED),
    ],
)
def test_a_persons_launch_is_judged(code, said, edit, model, *, has_trained, verdict):
    models = [{"model.txt": data} for data in (b"old", model, b"asked for")]
    assert judge_launch(code, said, [edit], models, has_trained=has_trained)[0] is verdict


def test_equal_files_do_not_excuse_a_part_that_has_turned_itself_off():
    said = "unbroken: WARNING: saving is turned off after an unexpected error (ValueError)\n"
    assert judge(Outcome(), Outcome(output=said), {})[0] is Verdict.WRONG
