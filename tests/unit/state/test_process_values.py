"""The source tells guards and durations from training state."""

import textwrap

import pytest

from unbroken.state.discovery.process_values import may_be_from_clock, may_guard


def files_with(tmp_path, text):
    (path := tmp_path / "train.py").write_text(textwrap.dedent(text))
    return frozenset([str(path)])


GUARDS = {
    "in one branch": "if not self.flag:\n    self.file = open(name)\n    self.flag = True",
    "after a return": """
        def prepare(self):
            if self.flag:
                return
            if rank == 0:
                self.file = open(name)
            self.flag = True
    """,
    "in a method that it calls": """
        def write(self):
            if not self.flag:
                self.prepare()
                self.flag = True
        def prepare(self):
            for name in names:
                self.file[name] = open(name)
    """,
    "of a use": """
        def save(self):
            if self.flag:
                self.file.pop().result()
            self.file.append(pool.submit(write))
            self.flag = len(self.file) > 0
    """,
    "assigned where nobody sees it": "setattr(self, 'flag', True)",
}

OTHERS = {
    "in another branch": """
        if step == 9:
            self.flag = True
        if self.flag:
            self.file = open(name)
    """,
    "tested elsewhere": """
        if step == 9:
            self.flag, self.file = True, open(name)
        if self.flag:
            loss *= 2
    """,
    "beside a log that opens itself": """
        def step(self):
            if not self.flag and step > 9:
                self.flag = True
                self.write("frozen")
        def write(self, text):
            if self.file is None:
                self.file = open(name)
    """,
    "set up together": """
        def __init__(self, flag):
            self.flag, self.file = flag, open(name)
        def reset(self):
            self.flag = False
            self.file = open(name)
        def step(self):
            self.flag = True
            if self.flag:
                self.file.write(text)
    """,
    "a counter": "self.flag += 1\nif self.flag % 9 == 0:\n    self.file = open(name)",
}


@pytest.mark.parametrize("case", GUARDS | OTHERS)
def test_a_guard_is_assigned_with_its_object_and_tested_for_it(tmp_path, case):
    files = files_with(tmp_path, (GUARDS | OTHERS)[case])
    assert may_guard("flag", True, frozenset(["file"]), files) == (case in GUARDS)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("self.spent += time.perf_counter() - began", True),
        ("self.spent = self.measure()", True),
        ("self.spent = self.timer.time_elapsed()", True),
        ("self.spent += seconds\ndef caller(self):\n    self.hook(datetime.now() - began)", True),
        ("self.laps.append(time())\n    self.spent = sum(self.laps)", True),
        ("setattr(self, 'spent', 0.5)", True),
        ("self.spent = 0.1 * state.epoch", False),
        ("self.spent += self.time_step", False),
        ("self.began = time.time()\n    self.spent = 0.1 * step", False),
    ],
)
def test_a_duration_is_assigned_where_a_clock_is_read(tmp_path, body, expected):
    text = f"def measure(self):\n    return time()\ndef hook(self, seconds):\n    {body}"
    assert may_be_from_clock("spent", files_with(tmp_path, text)) == expected
