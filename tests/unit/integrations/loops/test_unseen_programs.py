"""Loaders, handles and optimizers in unusual places resume exactly, and without a warning."""

import os
import textwrap

import pytest

from tests.rigs.scripts_in_process import Script

REMEMBERING = """
class Loader(DataLoader):
    def __iter__(self):
        self.newest = super().__iter__()
        {hand_out} self.newest
loader, validation = Loader(Noisy(10), 2, shuffle=True), Loader(Noisy(8), 2, shuffle=True)
result = []
for epoch in range(3):
    for batch in loader:
        update(batch)
        result.append([loader.newest._num_yielded, loader.newest._num_workers])
        result.append(isinstance(loader.newest, torch.utils.data.dataloader._BaseDataLoaderIter))
        result.append(epoch and validation.newest._num_yielded)
    result.append(sum(batch.sum() for batch in itertools.islice(validation, {limit})))
"""

STAGES = """
from torch.utils.data import DistributedSampler, Subset
rows, noisy = torch.randn(40, 8), Noisy(40)
for step in range(15):
    if step % 5 == 0:
        batches = iter({loader})
    update(next(batches))
"""

HIDDEN_OPTIMIZER = """
def train(root):
    for step in range(15):
        model(torch.randn(4, 8)).square().mean().backward()
        {optimizer}.step()
        {optimizer}.zero_grad()
        {more}
        tick()
del update
{hide}
del optimizer
train(root)
"""

PROGRAMS = {
    "a loader remembers its pass": REMEMBERING.format(hand_out="return", limit=None),
    "that pass is left early": REMEMBERING.format(hand_out="return", limit=2),
    "that pass is read by a generator": REMEMBERING.format(hand_out="yield from", limit=2),
    "a stage has a new loader": STAGES.format(loader="DataLoader(noisy, 2, shuffle=True)"),
    "a stage has new rows": STAGES.format(loader="DataLoader(rows[step:], 2, shuffle=True)"),
    "a stage has a subset and a generator": STAGES.format(
        loader="DataLoader(Subset(noisy, range(step, 40)), 2, True, generator=torch.Generator())"
    ),
    "a stage has a sampler": STAGES.format(
        loader="DataLoader(noisy, 2, sampler=DistributedSampler(noisy, 2, 1, seed=step))"
    ),
    "a stage's loader is read several times": """
        data = Noisy(6)
        for step in range(15):
            if step % 10 == 0:
                loader = DataLoader(data, 2, shuffle=True)
            if step % 2 == 0:
                batches = iter(loader)
            update(next(batches))
    """,
    "a stage lasts several epochs": """
        data = Noisy(8)
        for epoch in range(5):
            if epoch % 3 == 0:
                loader = DataLoader(data, 2 + epoch // 3, shuffle=True)
            for batch in loader:
                update(batch)
    """,
    "the model holds the optimizer, a scheduler and the batches": HIDDEN_OPTIMIZER.format(
        hide="root = model; root.optimizer = optimizer\n"
        "root.schedule = torch.optim.lr_scheduler.StepLR(optimizer, 4)\n"
        "root.batches = (batch for _ in 'abcd' for batch in DataLoader(Noisy(8), 2, True))",
        optimizer="root.optimizer",
        more="root.schedule.step()",
    ).replace("torch.randn(4, 8)", "next(root.batches)"),
    "a layer holds a dict of optimizers": HIDDEN_OPTIMIZER.format(
        hide="root = model; next(root.children()).parts = {'all': [optimizer]}",
        optimizer="next(root.children()).parts['all'][0]",
        more="",
    ),
    "only the scheduler holds the optimizer": HIDDEN_OPTIMIZER.format(
        hide="root = torch.optim.lr_scheduler.StepLR(optimizer, 4)",
        optimizer="root.optimizer",
        more="root.step()",
    ),
    "the set-up leaves a timing that the first step logs and drops": """
        import os
        pending = {0: {"save time": torch.tensor(list(os.urandom(8)))}}
        for step in range(15):
            update(torch.randn(4, 8))
            pending.clear()
    """,
    "a tensor's container moves to another key": """
        sums = {0: {"total": torch.zeros(8)}}
        for step in range(15):
            sums[step + 1] = sums.pop(step)
            update(sums[step + 1]["total"].add_(1) * torch.randn(4, 8))
    """,
    "the optimizer updates a plain tensor": """
        result = torch.randn(4, 8, requires_grad=True)
        optimizer = torch.optim.Adam([result])
        for step in range(15):
            update(result)
    """,
}


@pytest.mark.matrix(quick=3)
@pytest.mark.parametrize("name", PROGRAMS)
def test_two_resumes_are_exact_and_silent(name, tmp_path, runtime, capsys):
    script = Script(tmp_path, PROGRAMS[name])
    expected, num_updates = script.plain(), script.num_updates
    assert script.attached(fail_after=8) is None
    assert script.attached(fail_after=4) is None
    assert script.attached() == expected
    assert script.num_updates == num_updates - 9
    assert "WARNING" not in capsys.readouterr().err
    assert not script.findings()


def test_a_descriptor_of_the_earlier_start_is_not_restored(tmp_path, runtime):
    text = """
        import os
        for epoch in range(3):
            log_fd = int(os.environ["LOG"])
            for step in range(5):
                update(torch.randn(4, 8))
                os.write(log_fd, b"x")
    """
    script = Script(tmp_path, text)
    with open(tmp_path / "a", "w") as first, open(tmp_path / "b", "w") as second:
        for file, fail_after in ((first, 8), (second, None)):
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv("LOG", str(file.fileno()))
                script.attached(fail_after)
    assert [os.path.getsize(tmp_path / name) for name in "ab"] == [7, 9]


def test_a_constant_is_restored_where_the_set_up_has_not_used_it_again(tmp_path, runtime, capsys):
    text = """
        import signal
        def constants():
            return [signal.SIGINT, "train/loss", torch.float16, torch.device("cpu")]
        seen = {(folder / "run").exists(): constants()}
        result = []
        for step in range(12):
            update(torch.randn(4, 8) + len(seen))
            result += constants()
        result = str(result)
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    script.attached(fail_after=8)
    assert script.attached() == expected and "WARNING" not in capsys.readouterr().err


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("value", ["(n for n in range(99))", "threading.Thread()"])
@pytest.mark.parametrize("is_made_again", [False, True])
def test_a_variable_that_no_restart_can_bind_is_named_early(tmp_path, capsys, value, is_made_again):
    text = f"""
        import threading
        for epoch in range(3):
            if {is_made_again} or epoch == 0:
                helper = {value}
            for step in range(3):
                update(torch.randn(4, 8) + bool(helper))
    """
    Script(tmp_path, textwrap.dedent(text)).attached(fail_after=6, every=1)
    said = capsys.readouterr().err
    assert said.count("helper cannot be saved, so a restart would stop") == (not is_made_again)


@pytest.mark.long
@pytest.mark.parametrize("step", [1, 3, 4, 7])
@pytest.mark.parametrize("dataset", ["data", "Noisy(4)"])
def test_an_epoch_evaluates_twice_with_its_own_persistent_workers(tmp_path, dataset, step):
    text = f"""
        data = Noisy(8)
        for epoch in range(3):
            options = dict(num_workers=1, persistent_workers=True)
            training, held_out = DataLoader(data, 2, **options), [DataLoader({dataset}, 4, **options)]
            for number, batch in enumerate(training):
                update(batch + torch.rand(1))
                if number == 1:
                    list(held_out[0])
            update(next(iter(held_out[0])))
    """  # noqa: E501
    script = Script(tmp_path, text)
    script.attached(step, every=1)
    assert script.attached() == script.plain()


def test_an_import_in_the_loop_is_an_assignment(tmp_path, capsys):
    text = """
        def main():
            for step in range(6):
                if step % 2 == 0:
                    import os.path
                    import math as maths
                    from statistics import fmean

                    update(torch.randn(4, 8) * maths.sqrt(fmean([1, len(os.path.sep)])))
                else:
                    update(torch.randn(4, 8))
        main()
    """
    script = Script(tmp_path, text)
    script.attached(fail_after=4)
    assert script.attached() == script.plain()
    assert "WARNING" not in capsys.readouterr().err


def test_a_batch_from_before_the_loop_is_not_compared_with_the_first_step(tmp_path, capsys):
    text = """
        batches = iter(DataLoader(Noisy(20), 2))
        next(batches)
        for step in range(5):
            update(next(batches))
    """
    script = Script(tmp_path, text)
    script.attached(fail_after=3)
    assert script.attached() == script.plain() and "WARNING" not in capsys.readouterr().err
