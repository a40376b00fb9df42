"""A loop that ends on a clock, a file or a signal is continued by the next launch.

One that ends on its numbers is finished (I25).
"""

import os
import signal
import sys
import textwrap
from types import ModuleType
from unittest import mock

import pytest

from tests.rigs.scripts_in_process import Script
from unbroken.integrations.loops import pauses, sites
from unbroken.integrations.loops.pauses import is_pause
from unbroken.integrations.loops.rewrite import compile_with_hooks
from unbroken.worker.link import ATTEMPT_VARIABLE

ASKING = """
def train(step):
    update(torch.randn(4, 8))
    if step == 7 and (folder / "wanted").exists():
        (folder / "stop").touch()
"""

# The loop, and the number of updates of the second launch.
LOOPS = {
    "at the end of a step": (
        """
        stop = False
        for epoch in range(3):
            for index in range(5):
                train(5 * epoch + index)
                if (folder / "stop").exists():
                    stop = True
                if stop:
                    break
            if stop:
                break
        """,
        7,
    ),
    "in the test of a while": (
        """
        step = 0
        while step < 15 and not (folder / "stop").exists():
            train(step)
            step += 1
        """,
        7,
    ),
    "between epochs": (
        """
        for epoch in range(3):
            if (folder / "stop").exists():
                break
            for index in range(5):
                train(5 * epoch + index)
            optimizer.param_groups[0]["lr"] /= 2
        """,
        5,
    ),
    "in one flag with the last step": (
        """
        step, done = 0, False
        while not done:
            train(step)
            done = step == 14 or (folder / "stop").exists()
            step += 1
        """,
        7,
    ),
    "in a flag that two conditions raise": (
        """
        done = False
        for epoch in range(99):
            for index in range(5):
                train(5 * epoch + index)
                if 5 * epoch + index == 14:
                    done = True
                if (folder / "stop").exists():
                    done = True
                if done:
                    break
            if done:
                break
        """,
        7,
    ),
    "in a function with the last step": (
        """
        def should_stop(step, last=14):
            return (folder / "stop").exists() or step >= last
        for step in range(99):
            train(step)
            if should_stop(step):
                break
        """,
        7,
    ),
    "in a function whose helpers test both": (
        """
        def is_wanted(name):
            return (folder / name).exists()
        def is_last(step, last=14):
            return step >= last
        def should_stop(step):
            return is_last(step) or is_wanted("stop")
        for step in range(99):
            train(step)
            if should_stop(step):
                break
        """,
        7,
    ),
    "in a method that only calls another": (
        """
        class Limits:
            last = 14
            def check(self, step):
                return step >= self.last or (folder / "stop").exists()
        def should_stop(limits, step):
            return limits.check(step)
        limits = Limits()
        for step in range(99):
            train(step)
            if should_stop(limits, step):
                break
        """,
        7,
    ),
    "in a decorated function": (
        """
        class Limits:
            @staticmethod
            @torch.no_grad()
            def should_stop(step, last=14):
                return (folder / "stop").exists() or step >= last
        for step in range(99):
            train(step)
            if Limits.should_stop(step):
                break
        """,
        7,
    ),
    "in a method whose result a flag takes": (
        """
        class Limits:
            last = 14
            def are_reached(self, step):
                is_last = step == self.last
                if is_last:
                    return True
                if (folder / "stop").exists():
                    print("stopping")
                    return True
                return False
        limits, step, done = Limits(), 0, False
        while not done:
            train(step)
            done = limits.are_reached(step=step)
            step += 1
        """,
        7,
    ),
    "in a tensor with the last step": (
        """
        step, done = 0, torch.zeros(1)
        while not done.item():
            train(step)
            done = torch.tensor([int(step == 14 or (folder / "stop").exists())])
            step += 1
        """,
        7,
    ),
    "in the middle of a step": (
        """
        def main():
            for step in range(99):
                train(step)
                if step == 14 or (folder / "stop").exists():
                    return
                optimizer.param_groups[0]["lr"] /= 2
        main()
        """,
        9,
    ),
}


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("case", LOOPS)
def test_I25_the_next_launch_continues_a_pause_to_the_bits_of_the_plain_script(
    tmp_path, capsys, monkeypatch, case
):
    monkeypatch.setenv("UNBROKEN_RESCUE", "off" if case == "at the end of a step" else "on")
    loop, num_updates = LOOPS[case]
    script = Script(tmp_path, ASKING + textwrap.dedent(loop))
    expected = script.plain()
    (tmp_path / "wanted").touch()
    assert script.attached() != expected
    assert "has paused the unfinished training" in capsys.readouterr().err
    (tmp_path / "wanted").unlink()
    (tmp_path / "stop").unlink()
    assert script.attached() == expected and script.num_updates == num_updates
    assert "paused" not in capsys.readouterr().err


@pytest.mark.parametrize("call", ["should_stop(step)", "should_stop(int(step))", "resets(step)"])
def test_an_end_that_cannot_be_evaluated_again_is_no_pause(tmp_path, call):
    text = f"""
        class Patience:
            bad = 0
        def should_stop(step):
            return time.time() < 0 or step >= 4
        def resets(step):
            Patience.bad += 1
            if Patience.bad > 4:
                Patience.bad = 0
                return True
            return time.time() < 0
        for step in range(99):
            update(torch.randn(4, 8))
            if {call}:
                break
    """
    script = Script(tmp_path, text)
    assert script.attached() == script.plain() and script.certificate().finished


# How a handler notes the signal, and the condition of the loop's exit.
REQUESTS = {
    "all-reduced global": (
        "flag = False\ndef handle(*_):\n    global flag\n    flag = True",
        "torch.tensor(float(flag))",
    ),
    "list": ("got = []\nhandle = lambda number, _: got.append(number)", "len(got) > 0"),
    "dict": (
        "state = {'stop': False}\ndef handle(*_):\n    state['stop'] = True",
        "any_rank(state['stop'])",
    ),
    "counter behind a setter": (
        "class Job:\n    asked = 0\n    def ask(self):\n        self.asked += 1\n"
        "job = Job()\ndef handle(*_):\n    job.ask()",
        "job.asked > 0",
    ),
    "number": ("got = None\ndef handle(number, _):\n    global got\n    got = number", "got"),
    "tensor": ("flag = torch.zeros(1)\ndef handle(*_):\n    flag.fill_(1)", "flag.item()"),
    "event": ("event = threading.Event()\ndef handle(*_):\n    event.set()", "event.is_set()"),
}
REQUESTING = """
import signal, threading
def any_rank(value):
    return bool(value)
{handler}
signal.signal(signal.SIGWINCH, {handle})
for step in range(15):
    update(torch.randn(4, 8))
    if step == 7 and (folder / "wanted").exists():
        signal.raise_signal(signal.SIGWINCH)
    must_stop = {condition}
    if must_stop:
        break
"""


@pytest.fixture
def own_handler():
    yield
    signal.signal(signal.SIGWINCH, signal.SIG_DFL)


def assert_continues_after_pause(script, capsys):
    expected = script.plain()
    (script.folder / "wanted").touch()
    assert script.attached() != expected
    assert "has paused the unfinished training" in capsys.readouterr().err
    (script.folder / "wanted").unlink()
    (script.folder / "stop").unlink(missing_ok=True)
    assert script.attached() == expected and script.num_updates == 7
    assert "WARNING" not in capsys.readouterr().err


@pytest.mark.matrix(quick=2)
@pytest.mark.parametrize("case", REQUESTS)
def test_a_signal_is_not_restored(tmp_path, capsys, own_handler, case):
    handler, condition = REQUESTS[case]
    handler, _, function = handler.partition("handle = ")
    text = REQUESTING.format(handler=handler, handle=function or "handle", condition=condition)
    assert_continues_after_pause(Script(tmp_path, text), capsys)


def test_a_signal_that_shares_a_flag_with_the_last_step_pauses(tmp_path, capsys, own_handler):
    handler, _ = REQUESTS["all-reduced global"]
    text = REQUESTING.format(handler=handler, handle="handle", condition="step == 14 or flag")
    assert_continues_after_pause(Script(tmp_path, text.replace("range(15)", "range(99)")), capsys)


def test_a_cached_answer_about_a_stop_file_is_not_restored(tmp_path, capsys):
    text = """
        class Watcher:
            has_seen_file = False
            def asks(self, step):
                if step % 7 == 0:
                    self.has_seen_file = (folder / "stop").exists()
                return self.has_seen_file
        watcher = Watcher()
        for step in range(15):
            train(step)
            if watcher.asks(step):
                break
    """
    assert_continues_after_pause(Script(tmp_path, ASKING + textwrap.dedent(text)), capsys)


def test_a_save_request_is_dropped_and_state_that_shares_its_names_is_restored(
    tmp_path, own_handler
):
    text = """
        import signal
        def is_late():
            start = time.time()
            return start < 0
        def main():
            wants_save, reach, saves, start = False, 0, [], 0
            def handle(*_):
                nonlocal wants_save, reach
                reach = 999
                wants_save = True
            signal.signal(signal.SIGWINCH, handle)
            for step in range(15):
                if wants_save:
                    saves.append(step)
                reach, start = step + reach % 999, start + 1
                update(torch.randn(4, 8) + start)
                if step == 5 and (folder / "wanted").exists():
                    wants_save = True
                if is_late():
                    break
            return saves, reach
        result = main()
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    (tmp_path / "wanted").touch()
    assert script.attached(fail_after=8) is None
    assert script.attached() == expected


SCRIPT = """
class Killer:
    def __init__(self):
        self.now = False
        signal.signal(signal.SIGUSR1, self.handle)
    def handle(self, *_):
        self.now = True
def is_late():
    return time.time() > deadline
def timed():
    end = time.time()
def main(end):
    first = load() if os.path.exists(path) else 0
    elapsed, bad_epochs, is_stale = 0, 0, False
    while True:
        loss.backward()
        optimizer.step()
        elapsed = time.time() - began
        stats = {"loss": loss, "time": elapsed}
        done = step == end or elapsed > 9
        bad_epochs += 1
        times.append(elapsed)
        if bad_epochs > 3:
            is_stale = True
        if CONDITION:
            break
"""
PAUSES = [
    "elapsed > 9",
    "killer.now",
    "step % 9 == 0 and is_late()",
    "torch.tensor(int(is_late())).item()",
    "any_rank(elapsed > 9)",
]
ENDS = [
    "step == end",
    "step - first > 9",
    "is_stale",
    "stats['loss'] < 1",
    "done",
    "score(elapsed) > 1",
    "len(times) > 9",
]


@pytest.mark.parametrize("condition", PAUSES + ENDS)
def test_only_a_clock_a_file_or_a_signal_makes_a_pause(condition):
    with mock.patch.dict(sites.SOURCES, clear=True):
        compile_with_hooks(SCRIPT.replace("CONDITION", condition).encode(), "train.py")
        (site,) = sites.SOURCES["train.py"].sites.values()
        assert is_pause(site, site.exits[0].condition) == (condition in PAUSES)


@pytest.mark.parametrize("condition", ["停止()", "job.已停"])
def test_a_pause_is_found_through_a_name_that_is_not_ascii(condition):
    text = (
        "def 停止():\n    return os.path.exists('STOP')\n"
        "job.已停 = os.path.exists('STOP')\n"
        "for batch in loader:\n    loss.backward()\n    optimizer.step()\n"
        f"    if {condition}:\n        break\n"
    )
    source = sites.Source("train.py", text.encode())
    with mock.patch.dict(sites.SOURCES, {"train.py": source}, clear=True):
        (site,) = source.sites.values()
        assert is_pause(site, site.exits[0].condition)


def test_the_search_for_pauses_reads_each_function_once_for_each_depth():
    """Each function here calls the next one four times, as in a package with many wrappers."""
    functions = "".join(
        f"def f{n}():\n    return f{n + 1}() + f{n + 1}() + f{n + 1}() + f{n + 1}()\n"
        for n in range(5)
    )
    loop = "while True:\n    loss.backward()\n    optimizer.step()\n    if f0():\n        break\n"
    with (
        mock.patch.dict(sites.SOURCES, clear=True),
        mock.patch.object(pauses, "sources_with", wraps=sites.sources_with) as searches,
    ):
        compile_with_hooks((functions + loop).encode(), "train.py")
        (site,) = sites.SOURCES["train.py"].sites.values()
        assert not is_pause(site, site.exits[0].condition)
    assert searches.call_count <= 1 + 4 * 5


LATE = """
def is_late():
    return time.time() > deadline
def has_converged(step):
    scores.append(step)
    return step == 14
def should_stop(step):
    waited = time.time() - began
    return has_converged(step) or waited > limit
scores, began, deadline, limit = [], time.time(), 1e12, 1e9
def train(step):
    update(torch.randn(4, 8))
    if step == 7 and (folder / "wanted").exists():
        time.skip_ahead()
"""


@pytest.fixture
def skipping_clock(monkeypatch, tmp_path):
    """`time.skip_ahead()` makes the script's clock jump, and only until its next start."""
    monkeypatch.setitem(sys.modules, "clock", clock := ModuleType("clock"))
    late = tmp_path / "late"  # a value in the module would be restored, unlike a real clock
    clock.time = lambda: 1e13 * late.exists()
    clock.skip_ahead = late.touch
    clock.reset = lambda: late.unlink(missing_ok=True)
    return "import clock as time\ntime.reset()\n" + LATE


def test_a_function_that_has_a_time_limit_and_another_call_pauses(tmp_path, capsys, skipping_clock):
    loop = "for step in range(99):\n    train(step)\n    if should_stop(step):\n        break"
    script = Script(tmp_path, skipping_clock + loop)
    assert_continues_after_pause(script, capsys)
    assert script.certificate().finished


@pytest.mark.parametrize(
    "loop",
    [
        "step = 0\nwhile step < 15 and not is_late():\n    train(step)\n    step += 1",
        """
        stop = False
        for epoch in range(3):
            for index in range(5):
                train(5 * epoch + index)
                stop = is_late()
                if stop:
                    break
            if stop:
                break
        """,
    ],
    ids=["while", "flag"],
)
def test_an_automatic_restart_gets_no_second_time_limit(tmp_path, skipping_clock, loop):
    script = Script(tmp_path, skipping_clock + textwrap.dedent(loop))
    expected = script.plain()
    (tmp_path / "wanted").touch()
    script.attached()
    (tmp_path / "wanted").unlink()
    with mock.patch.dict(os.environ, {ATTEMPT_VARIABLE: "1"}):  # as after a failed evaluation
        script.attached()
    assert script.num_updates == ("stop" in loop)  # up to the loop's next test
    assert not script.certificate().finished
    assert script.attached() == expected
