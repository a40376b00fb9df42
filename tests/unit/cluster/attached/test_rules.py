"""What starts again when a part of an attached command ends, in every order of events."""

import ast
import inspect
import sys
from types import ModuleType

import msgspec
import pytest

from tests.rigs.model_command import World, explore
from tests.rigs.paths import ROOT
from unbroken.cluster.attached import events as ev
from unbroken.cluster.attached import messages, rules
from unbroken.cluster.attached.state import Command, Member, Phase, Program, Round, State, Verdict
from unbroken.worker import link
from unbroken.worker.attached_link import MayTrain

SCRIPTS = [
    *(("trainer", second) for second in ("trainer", "launcher", "spawner", "pool")),
    ("launcher", "trainer"),
    ("tool", "trainer"),
    ("preparation", "trainer"),
    ("trainer", "tool"),
    ("spare",),
]
WORLDS = [World(kinds, False, stops) for kinds in SCRIPTS for stops in (False, True)]
WORLDS += [World(("trainer", second), True, False) for second in ("trainer", "launcher")]


def name_of(world):
    return (" & " if world.is_parallel else " && " if world.stops_at_error else "; ").join(
        world.kinds
    )


def check(world, advance):
    """Return the number of ways in which the launch can end."""
    ends = list(explore(world, advance))
    for end, path in ends:
        trainers = {program.pid for program in end.programs if program.trains}
        is_finished = end.finished == trainers
        assert end.status.code or is_finished or end.excuses, f"0 without the training: {path}"
        is_prepared = "preparation" not in end.excuses
        assert end.status.code or is_prepared or end.finished or end.status.end_signal, path
        is_recoverable = end.killed in ("", "program") and not end.excuses
        if is_recoverable:
            assert (end.status.code, is_finished) == (0, True), f"{end.status}: {path}"
    return len(ends)


@pytest.mark.parametrize("world", WORLDS, ids=name_of)
def test_I25_every_order_of_the_programs_a_kill_and_a_signal_ends_well(world):
    assert check(world, rules.advance) > 10


def planted(monkeypatch, module, old, new):
    """Return `advance` with a fault in one of its modules."""
    for original in (messages, rules):
        source = inspect.getsource(original)
        if original is module:
            assert source.count(old) == 1
            source = source.replace(old, new)
        changed = ModuleType(original.__name__)
        exec(source, vars(changed))
        monkeypatch.setitem(sys.modules, original.__name__, changed)
    return changed.advance


@pytest.mark.parametrize(
    ("kinds", "module", "old", "new", "symptom"),
    [
        (("trainer",), rules, "0 <= code < 128 or is_wanted", "True", "could skip the program"),
        (("pool",), rules, "if has_task and", "if False and", "hangs"),
        (("spawner",), rules, "program.has_ranks and code > 128", "False", "training is left"),
        (("spawner",), rules, "replace(state, has_ranks=True)", "state", "would stop the job"),
        (("spare",), messages, "if message.is_spare else", "if False else", "not reopened"),
        (("launcher",), messages, "socket=path", "socket=None", "its own business"),
    ],
)
def test_the_model_finds_the_faults_that_were_repaired(
    monkeypatch, kinds, module, old, new, symptom
):
    world = World(kinds, False, True)
    check(world, rules.advance)
    with pytest.raises(AssertionError, match=symptom):
        check(world, planted(monkeypatch, module, old, new))


def after(state, *events):
    actions = []
    for event in events:
        state, more = rules.advance(state, event)
        actions += more
    return state, actions


@pytest.mark.parametrize(
    ("program", "has_trained", "code", "restarts"),
    [
        ({}, False, -9, False),
        ({}, False, 1, False),
        ({"phase": Phase.SETTING_UP}, False, -9, True),
        ({"phase": Phase.SETTING_UP}, False, 1, False),
        ({"phase": Phase.SETTING_UP, "codes": (-9, -9)}, False, -9, False),
        ({"phase": Phase.SETTING_UP, "has_stepped": True, "codes": (-9, -9)}, False, -9, True),
        ({"phase": Phase.TRAINING}, True, 1, True),
        ({"phase": Phase.TRAINED}, True, -9, True),
        ({"phase": Phase.TRAINED}, True, 2, False),
    ],
)
def test_only_a_training_program_starts_again(program, has_trained, code, restarts):
    command = Command(
        round=Round.RUNNING,
        programs={10: Program(script="x.py", **program)},
        members={11: Member(role="trainer", placeholder=10)} if has_trained else {},
    )
    state, _ = after(State(command=command), ev.ProgramExited(10, code))
    assert state.command.held == [10] * restarts


@pytest.mark.parametrize(
    ("code", "ending"),
    [(0, ev.Ending.BY_ITSELF), *((code, ev.Ending.KILLED_PREPARATION) for code in (1, -9))],
)
def test_a_killed_preparation_gets_one_more_attempt(code, ending):
    _, actions = after(
        State(is_shell_script=True),
        *(ev.RoundBegan(0), ev.CommandStarted(1)),
        *(ev.ProgramStarted(10, "prepare.py", is_repeatable=True), ev.ProgramExited(10, -9)),
        *(ev.RoundEnded(), ev.RoundBegan(1), ev.ProgramExited(10, code)),
    )
    assert ev.RestartProgram(10, is_preparation=True) in actions
    assert actions[-1] == ev.ReleaseProgram(10, ending)


def test_a_driver_whose_child_has_started_is_no_preparation_to_repeat():
    state, _ = after(
        State(is_shell_script=True),
        *(ev.RoundBegan(0), ev.CommandStarted(1)),
        ev.ProgramStarted(10, "sweep.py", is_repeatable=True),
        *(ev.ProgramStarted(20, "train.py", parent=10), ev.ProgramExited(10, -9)),
    )
    assert not state.command.held


@pytest.mark.parametrize(
    ("is_shell_script", "program", "verdict"),
    [
        (True, [], Verdict(script_code=137)),  # as after `tar` or `sort`
        (True, [ev.ProgramStarted(10, "a.py"), ev.ProgramExited(10, 1)], Verdict(script_code=137)),
        (
            False,
            [ev.ProgramStarted(10, "a.py"), ev.ProgramExited(10, -9)],
            Verdict(script_code=137),
        ),
        (False, [], Verdict(failure=137)),
        (True, [ev.Said(10, link.Preparing())], Verdict(failure=137)),
        (True, [ev.RunExpected("run")], Verdict(failure=137)),
    ],
)
def test_a_script_that_fails_in_its_first_preparation_is_not_run_again(
    is_shell_script, program, verdict
):
    begun = ev.RoundBegan(0), ev.CommandStarted(1)
    state, _ = after(
        State(is_shell_script=is_shell_script), *begun, *program, ev.CommandExited(137)
    )
    assert state.command.verdict == verdict


def test_only_the_machine_changes_the_state_and_the_launch_tests_no_pools_class():
    with pytest.raises(AttributeError):
        State().command.end = None
    with pytest.raises(AttributeError):
        link.Conditions().awaited = ""
    for kind in vars(sys.modules[State.__module__]).values():
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and kind.__struct_fields__:
            assert kind.__struct_config__.frozen, kind

    importers, writers, class_tests = set(), set(), []
    for path in (ROOT / "unbroken/cluster").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom) and node.module == rules.__name__:
                importers.add(path.name)
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
                is_state = node.attr == "_state" and path.parent.name in ("attached", "pool")
                writers |= {path.name} if is_state else set()
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "isinstance":
                class_tests += [path.name] * ("Pool" in ast.unparse(node.args[1]))
    assert (importers, writers, class_tests) == ({"machine.py"}, {"machine.py"}, [])


def test_a_command_that_has_trained_itself_starts_again_after_a_kill_in_its_repeated_set_up():
    def start(pid):
        return ev.RoundBegan(0), ev.WorkersStarting(), ev.CommandStarted(pid)

    training = link.Joined("trainer", 0), link.Opened("run", "main", 0, 0), link.Closed()
    first = *start(1), *(ev.Said(1, one) for one in training), ev.CommandExited(-9), ev.RoundEnded()
    state, _ = after(State(), *first, *start(2), ev.CommandExited(-9))
    assert state.command.verdict == Verdict(failure=-9)


@pytest.mark.parametrize(
    ("code", "verdict"), [(0, Verdict(script_code=1)), (1, Verdict(failure=1))]
)
def test_a_script_is_not_run_again_after_a_training_that_has_finished_without_a_run(code, verdict):
    state, _ = after(
        State(is_shell_script=True),
        *(ev.RoundBegan(0), ev.CommandStarted(1), ev.ProgramStarted(10, "train.py")),
        ev.Said(11, MayTrain(has_stepped=True, placeholder=10)),
        *(ev.ProgramExited(10, code), ev.CommandExited(1)),
    )
    assert state.command.verdict == verdict
