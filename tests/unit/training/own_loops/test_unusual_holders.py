"""State in a library's global, a hook, a queue or a cache comes through a restart (I24).

Each group runs in a script's own loop, and in a callback of Lightning.
"""

import functools
import random
import sys
import threading
import time
from types import ModuleType, SimpleNamespace

import pytest
import torch

import unbroken
from tests.rigs.held import held_state_of
from tests.rigs.scripts_in_process import Script
from unbroken.compat import compilers
from unbroken.state.discovery import python_containers
from unbroken.training.own_loops.held import held_state

pytestmark = pytest.mark.filterwarnings("ignore")

IMPORTS = """
import contextvars, functools, queue, threading, types, weakref
import transformers
import torch.nn.functional as F
import numpy.library as library
from torch import nn
box = types.SimpleNamespace()
class Early:
    scale = 1
class Late:
    scale = 2
class Doubled(nn.Linear):
    def forward(self, x): return 2 * super().forward(x)
def begin(epoch): pass
def scaled(function, factor):
    return lambda x: factor * function(x)
"""

LIBRARY = """
import time
class Layer: pass
def act(x): return x
def work(tasks):
    end = tasks.get()
    while not end.exists():
        time.sleep(0.02)
"""

LOOP = """
for epoch in range(3):
    begin(epoch)
    for step in range(5 * epoch, 5 * epoch + 5):
        change(step)
        update(torch.randn(4, 8))
result = read()
"""

TRAINER = """
import lightning as L
from unbroken.integrations.lightning import UnbrokenCallback
class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = model
    def training_step(self, x):
        return (self.net(x) - x).square().mean()
    def configure_optimizers(self):
        return optimizer
    def on_train_epoch_start(self):
        begin(self.current_epoch)
    def on_train_batch_start(self, *_):
        change(self.global_step)
    def on_train_batch_end(self, *_):
        globals()["ti" + "ck"]()
    def result(self):
        return read()
quiet = ("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing")
ours = [UnbrokenCallback(folder / "run", lose_at_most="1 step")] * (folder / "saves").exists()
trainer = L.Trainer(callbacks=ours, max_epochs=3, accelerator="cpu", **dict.fromkeys(quiet, False))
trainer.fit(module := Module(), DataLoader(torch.randn(20, 8), 4))
result = module.result()
"""

HOOKS = """
def make_hook():
    before = None
    def hook(layer, inputs, output):
        nonlocal before
        last, before = before, output
        return output if last is None else output + last.detach()
    return hook
def tagging(layer, inputs, output):
    last = getattr(layer, "before", None)
    layer.before = output.repeat(20_000 if layer is model[0] else 1, 1)
    return output if last is None else output + last.detach()[:4]
calls = 0
def counting(layer, inputs, output):
    global calls
    calls += 1
    return output + calls / 100
for layer, hook in ((0, make_hook()), (0, tagging), (3, tagging), (3, counting)):
    model[layer].register_forward_hook(hook)
del hook
"""
CACHES = """
@functools.cache
def noise(size, scale=1):
    return scale * torch.randn(size)
recent = functools.lru_cache(2, typed=True)(lambda size, scale=1: scale * torch.randn(size))
@functools.cache
def target(number):
    return model[0].bias.detach() * number
"""
COLLATOR = "transformers.DataCollatorWithPadding(None, max_length=1)"

# The set-up, what step 2 does, and how the state is read at the end. A group is one script.
GROUPS = {
    "libraries": [
        ("library.SCALE = 1", "library.SCALE += 1", "library.SCALE"),
        ("", "library.Layer.size = 2", "library.Layer.size"),
        (f"box.c = {COLLATOR}", "box.c.max_length = 2", "box.c.max_length"),
        ("", "library.other = F.gelu", "library.other(torch.ones(1))"),
        ("", "library.act = scaled(library.act, 3)", "library.act(torch.ones(1))"),
        ("", "library.bound = functools.partial(torch.mul, torch.rand(1))", "library.bound(2)"),
    ],
    "layers": [
        (HOOKS, "box.last = model[0].bias * 2", "box.last.tolist()"),
        ("", "model[2].mask = torch.rand(2)", "model[2].mask"),
        ("model[0].bias.mask = 1", "del model[0].bias.mask", "vars(model[0].bias)"),
    ],
    "classes": [
        ("box.stage = Early()", "box.stage.__class__ = Late", "box.stage.scale"),
        ("", "model[0].__class__ = Doubled", "0"),
    ],
    "arrays and views": [
        ("", "box.a = np.array(2.0)", "repr(box.a)"),
        (
            "",
            "flat = torch.rand(6); box.column, box.flat = flat.view(2, 3)[:, 1], flat",
            "box.flat.add_(1), box.column",
        ),
        (
            "box.bank = torch.rand(3, 2)",
            "box.row = box.bank[1].mul_(2)",
            "box.bank.add_(1), box.row",
        ),
    ],
    "containers": [
        ("box.q = queue.Queue(); box.q.put(1)", "box.q.put(box.q.get() + 1)", "box.q.get()"),
        (
            "box.p = queue.PriorityQueue(5)",
            "box.p.put((2, torch.rand(1))); box.p.put((1, None))",
            "box.p.unfinished_tasks, box.p.get_nowait(), box.p.get_nowait()",
        ),
        ("v = contextvars.ContextVar('v')", "v.set(2)", "v.get(1)"),
        (
            "sums = weakref.WeakKeyDictionary({model[0]: torch.zeros(1)})",
            "sums[model[0]].add_(1); sums[model[1]] = 2",
            "sums[model[0]], sums.get(model[1])",
        ),
        ("chosen = weakref.WeakValueDictionary()", "chosen[0] = model[1]", "chosen[0] is model[1]"),
        (CACHES, "noise(2), noise(3, scale=2), target(2)", "noise(3, scale=2), target(2)"),
        (
            "",
            "recent(1), recent(2, scale=2), recent(1)",
            "recent(3), recent(1), recent(2, scale=2)",
        ),
    ],
}


@pytest.fixture(autouse=True)
def saves_what_an_attached_job_would(monkeypatch):
    monkeypatch.setattr(held_state, "nearest_training", object)


class Job:
    """Each start gets a library that is as it was imported."""

    def __init__(self, monkeypatch, folder, driver, *cases):
        set_ups, changes, reads = zip(*cases, strict=True)
        set_up, change, read = "\n".join(set_ups), "; ".join(changes), ", ".join(reads)
        functions = f"def change(step):\n    if step == 2: {change}\ndef read(): return {read}"
        self.script = Script(folder, "\n".join([IMPORTS, set_up, functions, driver]))
        self._is_loop = "lightning" not in driver
        self._monkeypatch = monkeypatch

    def plain(self):
        self._import_library()
        return self.script.plain()

    def start(self, fail_after=None):
        self._import_library()
        if self._is_loop:
            return self.script.attached(fail_after, every=1)
        (self.script.folder / "saves").touch()
        return self.script.with_own_run(fail_after)

    def _import_library(self):
        library = ModuleType("numpy.library")
        exec(LIBRARY, vars(library))
        self._monkeypatch.setitem(sys.modules, library.__name__, library)


DRIVERS = pytest.mark.parametrize("driver", [LOOP, TRAINER], ids=["loop", "Lightning"])


@DRIVERS
@pytest.mark.parametrize("group", GROUPS)
def test_it_comes_through_two_failures_without_a_finding(monkeypatch, tmp_path, driver, group):
    job = Job(monkeypatch, tmp_path, driver, *GROUPS[group])
    expected = job.plain()
    assert job.start(fail_after=8) is None and job.start(fail_after=5) is None
    assert job.start() == expected and job.script.num_updates < 8
    assert not job.script.findings()


@DRIVERS
def test_a_patch_that_cannot_be_saved_stops_the_restart(monkeypatch, tmp_path, driver):
    change = "library.act = scaled(threading.Lock().acquire, 2)"
    job = Job(monkeypatch, tmp_path, driver, ("", change, "0"))
    job.start(fail_after=8)
    with pytest.raises(unbroken.Refused, match=r"numpy\.library could not be restored"):
        job.start()
    monkeypatch.setenv("UNBROKEN_IF_CHANGED", "lost")
    assert job.start() is not None


@DRIVERS
def test_what_the_start_of_an_epoch_assigns_takes_effect_once(monkeypatch, tmp_path, driver):
    set_up = """
library.stage, library.other = 0, scaled(abs, 1)
def begin(epoch):
    library.unsavable = scaled(threading.Lock().acquire, 2)
    library.other = scaled(library.other, 2)
    if epoch == 0:
        library.stage = model[2].stage = 1
    if epoch == 1:
        library.act = scaled(library.act, 3)
"""
    read = "library.act(1), library.other(1), library.stage, model[2].stage"
    job = Job(monkeypatch, tmp_path, driver, (set_up, "pass", read))
    expected = job.plain()
    assert job.start(fail_after=8) is None and job.start(fail_after=5) is None
    assert job.start()[1] == expected[1]


def test_a_hook_may_share_a_variable_with_the_loop(tmp_path):
    text = """
        def main():
            before = None
            def hook(layer, inputs, output):
                nonlocal before
                last, before = before, output
                return output if last is None else output + last.detach()
            model[0].register_forward_hook(hook)
            for step in range(15):
                update(torch.randn(4, 8))
        main()
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    script.attached(fail_after=8)
    assert script.attached() == expected


def test_a_queue_that_a_thread_may_read_is_left_to_the_restarted_thread(monkeypatch, tmp_path):
    set_up = """
jobs = queue.Queue()
def write():
    while not (folder / "ended").exists():
        threading.Event().wait(0.05)
threading.Thread(target=write, daemon=True).start()
"""
    job = Job(monkeypatch, tmp_path, LOOP, (set_up, "jobs.put(1)", "jobs.qsize()"))
    job.start(fail_after=8)
    _, num_items = job.start()
    (tmp_path / "ended").touch()
    assert num_items == 0


def test_a_queue_that_a_librarys_thread_is_working_on_is_no_state(monkeypatch, tmp_path):
    """A restored count of unfinished tasks would make `jobs.join()` wait for ever."""
    set_up = """
jobs = queue.Queue()
def submit():
    jobs.put(folder / "ended")
    threading.Thread(target=library.work, args=(jobs,), daemon=True).start()
    while jobs.qsize():
        threading.Event().wait(0.01)
"""
    job = Job(monkeypatch, tmp_path, LOOP, (set_up, "submit()", "jobs.unfinished_tasks"))
    job.start(fail_after=8)
    (tmp_path / "ended").touch()
    threading.Event().wait(0.2)
    assert job.start()[1] == 0


@DRIVERS
def test_a_key_that_the_script_renews_in_a_library_is_not_saved(monkeypatch, tmp_path, driver):
    set_up = f"""
library.api_key = "first"
box.client = {COLLATOR}
box.client.access_token = "first"
"""
    change = "library.api_key = 'renewed'; box.client.access_token = 'renewed'"
    job = Job(
        monkeypatch, tmp_path, driver, (set_up, change, "library.api_key, box.client.access_token")
    )
    job.start(fail_after=8)
    assert job.start()[1] == ["first", "first"]


def test_slices_of_a_mapped_file_do_not_need_its_size_in_memory(monkeypatch, tmp_path):
    change = (
        "tokens = torch.from_file(str(folder / 'tokens'), True, 1 << 40, dtype=torch.uint8); "
        "(folder / 'tokens').unlink(); tokens[4] = 7; box.x, box.y = tokens[:4], tokens[1:5]"
    )
    job = Job(monkeypatch, tmp_path, LOOP, ("", change, "box.y.tolist()"))
    job.start(fail_after=8)
    assert job.start()[1] == [0, 0, 0, 7]


class Attention(torch.nn.Module):
    @functools.cache  # noqa: B019
    def mask(self, size):
        return torch.ones(size, size).tril()

    @functools.cache  # noqa: B019
    def scaled_weight(self, factor):
        return self.weight * factor


def test_a_cache_whose_results_would_be_the_same_again_is_not_saved():
    layer = Attention()
    layer.weight = torch.nn.Parameter(torch.ones(1))
    layer.mask(2), layer.scaled_weight(2)
    assert not python_containers.items_of(Attention.mask)
    assert python_containers.items_of(Attention.scaled_weight)


def saved_bytes(held):
    held.scan({})
    return held.record()


def test_a_cache_that_only_the_set_up_has_filled_is_saved_once_a_result_is_written():
    state = SimpleNamespace(table=functools.cache(lambda name: [name, torch.randn(2)]))
    state.table("from the set-up")
    (held := held_state_of(state)).begin()
    state.table("from the set-up")
    assert b"from the set-up" not in saved_bytes(held)
    state.table("from the set-up")[1].add_(1)
    assert b"from the set-up" in saved_bytes(held)


def get_token():
    return "hunter2" if random.random() < 2 else None


def log_in():
    while random.random() > 1:
        time.sleep(1)
    return {"Authorization": "hunter2"}


def describe():
    return SimpleNamespace(brand="hunter2").brand


@pytest.mark.parametrize("function", [get_token, log_in, describe])
def test_cached_text_that_is_no_draw_is_not_saved(function):
    state = SimpleNamespace(read=functools.cache(function))
    (held := held_state_of(state)).begin()
    state.read()
    assert b"hunter2" not in saved_bytes(held)


@DRIVERS
@pytest.mark.parametrize("backend", ["'eager'", "lambda graph, inputs: graph.forward"])
def test_a_function_that_training_has_compiled_is_compiled_again(
    monkeypatch, tmp_path, driver, backend
):
    set_up = f"""
def double(x): return 2 * x
box.step = lambda x: 3 * x
def compile_all():
    global double
    box.step = torch.compile(box.step, backend={backend}, dynamic=False)
    double = torch.compile(double, backend={backend})
"""
    read = "[hasattr(one, 'get_compiler_config') for one in (box.step, double)]"
    job = Job(monkeypatch, tmp_path, driver, (set_up, "compile_all()", read))
    assert job.start(fail_after=8) is None and job.start(fail_after=5) is None
    assert job.start()[1] == [backend == "'eager'"] * 2


@pytest.mark.parametrize(
    "options", [{}, {"mode": "max-autotune", "fullgraph": True}, {"backend": "aot_eager"}]
)
def test_the_options_of_a_compiled_function_are_read(options):
    function, found = compilers.compile_arguments(first := torch.compile(describe, **options))
    assert function is describe and found["fullgraph"] == ("fullgraph" in options)
    assert found["backend"] == options.get("backend", "inductor")
    assert torch.compile(function, **found).get_compiler_config() == first.get_compiler_config()


def test_slices_of_a_dataset_do_not_get_a_copy_of_its_storage(monkeypatch, tmp_path):
    change = (
        "data = torch.zeros(1 << 22); box.x, box.y, box.last = data[:4], data[1:5], data[-4:]; "
        "box.columns = data.clone().view(4, -1).T[:2].unbind()"
    )
    sizes = "max(one.untyped_storage().nbytes() for one in (box.x, box.y, box.last, *box.columns))"
    job = Job(monkeypatch, tmp_path, LOOP, ("", change, f"{sizes}, box.x.add_(1), box.y.tolist()"))
    assert job.start(fail_after=8) is None and job.start(fail_after=5) is None
    size, _, shifted = job.start()[1]
    assert size < 100 and shifted == [1, 1, 1, 0] and not job.script.findings()
