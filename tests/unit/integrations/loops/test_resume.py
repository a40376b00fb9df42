"""Loops of many shapes resume to the bits of the plain script, without repeating more than the
steps since the snapshot.
"""

import pytest

from tests.rigs.scripts_in_process import Script

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")  # from torchdata

SHAPES = {
    "epochs in functions": """
        class Meter:
            def __init__(self):
                self.total, self.start = 0.0, time.time()
        def train(loader, epoch):
            meter, scale = Meter(), torch.rand(())
            for index, batch in enumerate(loader):
                meter.total += update(batch * scale + index + epoch).item()
            return meter.total
        def main():
            loader, history = DataLoader(Noisy(20), batch_size=4, shuffle=True), []
            scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
            for epoch in range(3):
                if epoch:
                    scheduler.step()
                history.append({"loss": train(loader, epoch), "validation": sum(model(one).sum().item() for one in loader)})
            return history
        result = main()
    """,  # noqa: E501
    "prefetched batch and averages": """
        average, shadow = copy.deepcopy(model), {name: value.clone() for name, value in model.state_dict().items()}
        batch, step, losses, best = torch.randn(4, 8), 0, [], None
        while True:
            losses.append(update(batch).detach())
            batch, step = torch.randn(4, 8), step + 1
            for mean, (name, value) in zip(average.parameters(), model.state_dict().items()):
                mean.data.lerp_(value, 0.1)
                shadow[name] = 0.9 * shadow[name] + 0.1 * value
            if step == 2:
                best = copy.deepcopy(model)
            if step == 15:
                break
        result = [average.state_dict(), shadow, losses, best.state_dict()]
    """,  # noqa: E501
    "iterator that is made again": """
        loader = DataLoader(Noisy(16), batch_size=4, shuffle=True)
        batches = iter(loader)
        for step in range(15):
            noise = torch.randn(8)
            try:
                batch = next(batches)
            except StopIteration:
                batches = iter(loader)
                batch = next(batches)
            update(batch + noise)
    """,
    "generator over epochs": """
        def endless(loader):
            while True:
                for batch in loader:
                    yield batch * 2
        batches = endless(DataLoader(Noisy(16), batch_size=4, shuffle=True))
        step = 0
        while step < 15:
            update(next(batches) + next(batches))
            step += 1
    """,
    "one generator for all epochs": """
        def endless(loader):
            while True:
                yield from loader
        batches = endless(DataLoader(Noisy(16), batch_size=4, shuffle=True, generator=torch.Generator().manual_seed(1)))
        for epoch in range(3):
            for _, batch in zip(range(5), batches):
                update(batch)
    """,  # noqa: E501
    "generator without a loader": """
        rows = torch.randn(16, 8)
        def endless():
            while True:
                yield from rows[torch.randperm(16)].split(4)
        for step, batch in enumerate(endless()):
            update(batch)
            if step == 14:
                break
    """,
    "lists and permutations": """
        rows, data, rng = torch.randn(8, 8), [torch.randn(4, 8) for _ in range(3)], np.random.default_rng(1)
        for epoch in range(3):
            random.shuffle(data)
            for batch in data:
                update(batch + rng.normal())
            for indices in torch.randperm(8).split(4):
                update(rows[indices])
    """,  # noqa: E501
    "progress bar and two loaders": """
        from tqdm import tqdm
        one, other = (DataLoader(Noisy(length), batch_size=4, shuffle=True) for length in (20, 24))
        for epoch in tqdm(range(3), disable=True):
            bar = tqdm(enumerate(zip(one, other)), disable=True)
            for index, (first, second) in bar:
                update(first + index * second)
    """,
    "loader for each epoch": """
        for epoch in range(3):
            loader = DataLoader(Noisy(16 + 4 * epoch), batch_size=4, shuffle=True)
            for batch in loader:
                update(batch)
    """,
    "accumulation in two optimizers": """
        critic = torch.nn.Linear(8, 1)
        slow, scaler = torch.optim.SGD(critic.parameters(), lr=0.1, momentum=0.9), torch.amp.GradScaler("cpu", growth_interval=2)
        for index, batch in enumerate(DataLoader(Noisy(120), batch_size=4)):
            scaler.scale(critic(model(batch)).square().mean()).backward()
            if index % 8 == 7:
                scaler.step(slow)
                slow.zero_grad()
            if index % 2:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad(set_to_none=False)
                tick()
        result = [critic.state_dict(), scaler.get_scale()]
    """,  # noqa: E501
    "trainer class, closures and globals": """
        calls = 0
        def counter():
            count = 0
            def increment(seen=[]):
                global calls
                nonlocal count
                calls, count = calls + 1, count + 2
                seen.append(count)
                return count + len(seen) + calls
            return increment
        class Trainer:
            total = 0
            def __init__(self):
                self.increment, self.window, self.epoch = counter(), collections.deque(maxlen=3), 0
            def fit(self):
                while self.epoch < 3:
                    self.epoch += 1
                    for _ in range(5):
                        Trainer.total += 1
                        self.window.append(self.increment() / Trainer.total)
                        update(torch.randn(4, 8) * sum(self.window) * self.epoch)
        Trainer().fit()
    """,
    "file and cycle": """
        (folder / "data").write_bytes(bytes(range(255)))
        with open(folder / "data", "rb") as file:
            rows = torch.randn(40, 8)
            for batch in itertools.islice(itertools.cycle(DataLoader(rows, batch_size=4, shuffle=True)), 15):
                update(batch * file.read(2)[0])
    """,  # noqa: E501
    "curriculum": """
        data = torch.utils.data.Subset(Noisy(40), list(range(20)))
        loader = DataLoader(data, batch_size=4, shuffle=True)
        for epoch in range(3):
            for batch in loader:
                update(batch)
            data.indices = [index + 7 for index in data.indices]
    """,
    "stream": """
        class Stream(torch.utils.data.IterableDataset):
            def __iter__(self):
                return (torch.full((8,), float(number)) + torch.randn(8) for number in range(20))
        loader = DataLoader(Stream(), batch_size=4)
        for epoch in range(3):
            for batch in loader:
                update(batch)
    """,
    "scheduler of a wrapped optimizer": """
        from accelerate import Accelerator
        model, optimizer = Accelerator(cpu=True).prepare(model, optimizer)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.5)
        for step in range(15):
            update(torch.randn(4, 8))
            scheduler.step()
    """,
    "timings of all types": """
        began, times, last = time.time_ns(), torch.zeros(15, dtype=torch.int64), torch.zeros(())
        for step in range(15):
            update(torch.randn(4, 8))
            times[step] = time.time_ns() - began + last
            began, last = time.time_ns(), torch.tensor(time.perf_counter())
    """,
    "schedule by hand": """
        group = optimizer.param_groups[0]
        group["initial_lr"] = group["lr"]
        for step in range(15):
            optimizer.param_groups[0]["lr"] = group["initial_lr"] / (step + 1)
            update(torch.randn(4, 8))
    """,
    "accelerate": """
        from accelerate import Accelerator
        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
        model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(Noisy(36), batch_size=4, shuffle=True))
        for epoch in range(3):
            for batch in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(model(batch).square().mean())
                    optimizer.step()
                    optimizer.zero_grad()
                if accelerator.sync_gradients:
                    tick()
    """,  # noqa: E501
}

EPOCHS = """
        result = []
        for epoch in range(3):
            sampler.set_epoch(epoch)
            for batch in loader:
                update(batch)
            result.append([model(batch).sum().item() for batch in validation])
"""

OWN_ITERATORS = {
    "stateful loader": """
        from torchdata.stateful_dataloader import StatefulDataLoader as Loader
    """,
    "stateful loader that is asked for its state": """
        from torchdata.stateful_dataloader import StatefulDataLoader
        def Loader(data, **options):
            loader = StatefulDataLoader(data, **options)
            if len(data) == 20:
                loader.state_dict()
            return loader
    """,
    "endless pass from the constructor": """
        class Repeat:
            def __init__(self, sampler):
                self.sampler = sampler
            def __iter__(self):
                while True:
                    yield from self.sampler
        class Loader(DataLoader):
            def __init__(self, data, **options):
                super().__init__(data, **options)
                vars(self)["batch_sampler"] = Repeat(self.batch_sampler)
                self.iterator = super().__iter__()
            def __len__(self):
                return len(self.batch_sampler.sampler)
            def __iter__(self):
                for _ in range(len(self)):
                    yield next(self.iterator)
    """,
    "iterator of its own": """
        class Loader(DataLoader):
            epoch = 0
            def __iter__(self):
                self.epoch += 1
                return (torch.stack([self.dataset[index] for index in indices]) / self.epoch for indices in self.batch_sampler)
    """,  # noqa: E501
}
OWN_ITERATORS["endless pass from the first epoch"] = (
    OWN_ITERATORS["endless pass from the constructor"]
    .replace("super().__iter__()", "None")
    .replace(
        "for _ in",
        "self.iterator = super().__iter__() if self.iterator is None else self.iterator\n         "
        "       for _ in",
    )
)


def with_loader(kind, options):
    setup = f"""
        sampler = torch.utils.data.DistributedSampler(range(20), 1, 0)
        loader, validation = Loader(Noisy(20), batch_size=4, {options}), Loader(Noisy(8), batch_size=4, shuffle=True)
    """  # noqa: E501
    return OWN_ITERATORS[kind] + setup + EPOCHS


SHAPES |= {
    kind: with_loader(kind, "shuffle=True, generator=torch.Generator().manual_seed(1)")
    for kind in OWN_ITERATORS
}
SHAPES["endless pass with set_epoch"] = with_loader(
    "endless pass from the constructor", "sampler=sampler"
)
SHAPES["sampler that the loop steers"] = """
    class Curriculum:
        reach = 2
        def __len__(self):
            return 20
        def __iter__(self):
            return (index % self.reach for index in range(20))
    sampler = Curriculum()
    loader = DataLoader(Noisy(20), batch_size=4, sampler=sampler)
    for epoch in range(3):
        for batch in loader:
            sampler.reach += 1
            update(batch)
"""

SHAPES["batch that cannot be copied or hashed, and is taken apart"] = """
    import types
    def collate(rows):
        view = types.MappingProxyType({0: "low"})
        return {"rows": torch.stack(rows), "names": view, "shape": torch.empty(4, device="meta")}
    def inputs(loader):
        for batch in loader:
            yield batch.pop("rows").mul_(2)
    loader = DataLoader(Noisy(60), batch_size=4, shuffle=True, collate_fn=collate)
    for rows in inputs(loader):
        update(rows)
"""
SHAPES["loader that traces its methods"] = """
    class Loader(DataLoader):
        def __getattribute__(self, name):
            found = super().__getattribute__(name)
            return (lambda: found()) if name == "_get_iterator" else found
    loader = Loader(Noisy(20), batch_size=4, shuffle=True)
    for epoch in range(3):
        for batch in loader:
            update(batch)
    """
SHAPES["loader that shows its data set only to its iterator"] = """
    class Loader(DataLoader):
        is_starting = False
        def __iter__(self):
            Loader.is_starting = True
            batches = super().__iter__()
            Loader.is_starting = False
            return batches
        def __getattribute__(self, name):
            is_hidden = name == "dataset" and not Loader.is_starting
            return range(20) if is_hidden else super().__getattribute__(name)
    loader = Loader(Noisy(20), batch_size=4, shuffle=True)
    for epoch in range(3):
        for batch in loader:
            update(batch)
    """
SHAPES["loader that lends its iterator a collate function"] = """
    class Loader(DataLoader):
        def __iter__(self):
            own, self.collate_fn = self.collate_fn, lambda rows: torch.stack(rows) / 2
            batches = super().__iter__()
            self.collate_fn = own
            return batches
    loader = Loader(Noisy(20), batch_size=4, shuffle=True)
    for epoch in range(3):
        for batch in loader:
            update(batch)
    """
SHAPES["endless pass from a helper of the constructor"] = SHAPES[
    "endless pass from the constructor"
].replace(
    "self.iterator = super().__iter__()",
    """self.reset()
            def reset(self):
                self.iterator = super().__iter__()""",
)

SHAPES["functions that pass on their locals"] = """
    def train(scale, epochs):
        settings = locals()
        loader = DataLoader(Noisy(20), batch_size=4, shuffle=True)
        for epoch in range(epochs):
            for batch in loader:
                update(batch * settings["scale"])
        return sorted(settings)
    def start(scale, epochs, unused):
        given = locals()
        for name in ["unused"]:
            given.pop(name)
        return train(**given)
    result = start(2, 3, None)
"""

WITH_WORKERS = {
    "steered sampler of workers": SHAPES["sampler that the loop steers"].replace(
        "batch_size=4", "batch_size=4, num_workers=1"
    ),
    "workers of a loader that hides its data set": SHAPES[
        "loader that shows its data set only to its iterator"
    ].replace("batch_size=4", "batch_size=4, num_workers=1"),
    "stateful workers": with_loader("stateful loader", "shuffle=True, num_workers=2"),
    "stateful persistent workers": with_loader(
        "stateful loader", "sampler=sampler, num_workers=2, persistent_workers=True"
    ),
    "endless pass of workers": with_loader(
        "endless pass from the constructor", "sampler=sampler, num_workers=2"
    ),
    "persistent workers": """
        loader, validation = (DataLoader(Noisy(n), batch_size=4, shuffle=True, num_workers=2, persistent_workers=True) for n in (28, 12))
        result = []
        for epoch in range(3):
            for index, batch in enumerate(loader):
                update(batch)
                if index == 4:
                    break
            result.append([model(batch).sum().item() for batch in validation])
    """,  # noqa: E501
    "iterator over workers": SHAPES["iterator that is made again"].replace(
        "shuffle=True", "shuffle=True, num_workers=2"
    ),
}


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("shape", SHAPES)
def test_a_loop_resumes_to_the_bits_of_the_plain_script(tmp_path, capsys, shape):
    script = Script(tmp_path, SHAPES[shape])
    expected = script.plain()
    assert script.attached(fail_after=8) is None
    assert script.attached() == expected
    said = capsys.readouterr().err
    assert "WARNING" not in said and "scheduler=" not in said
    assert script.num_updates == 9, "it went on from step 6"
    assert (script.certificate().grade, script.certificate().steps) == ("sequence", 15)
    assert script.attached() == expected, (
        "a finished run gives its variables to the rest of the script"
    )


@pytest.mark.long
@pytest.mark.parametrize("every", [2, 5])
@pytest.mark.parametrize("shape", SHAPES | WITH_WORKERS)
def test_a_loop_resumes_from_any_step_and_again_after_that(tmp_path, capsys, shape, every):
    script = Script(tmp_path, (SHAPES | WITH_WORKERS)[shape])
    expected, results = script.plain(), []
    # A finished step lies beyond the snapshot, and is compared.
    updates = 10 if shape == "lists and permutations" else every + 2
    while not any(results):
        results.append(script.attached(updates, every))
        assert len(results) < 15
    assert len(results) > 1 and results[-1] == expected
    assert "WARNING" not in capsys.readouterr().err
    assert script.certificate().grade == "sequence"


@pytest.mark.long
def test_a_stateful_loader_still_gives_the_script_its_position(tmp_path):
    text = """
        from torchdata.stateful_dataloader import StatefulDataLoader
        loader, other = (StatefulDataLoader(torch.arange(480.0).sin().view(60, 8), batch_size=4, shuffle=True) for _ in range(2))
        for index, batch in enumerate(loader):
            update(batch)
            if index == 11:
                torch.save(loader.state_dict(), folder / "position.pt")
        other.load_state_dict(torch.load(folder / "position.pt"))
        result = list(other)
    """  # noqa: E501
    script = Script(tmp_path, text)
    expected = script.plain()
    script.attached(fail_after=8)
    assert script.attached() == expected and len(expected[1]) == 3


@pytest.mark.parametrize(
    ("source", "num_read"),
    [("(batch for batch in Reader())", 15), ("Reader()", 6)],
    ids=["generator", "remedy"],
)
def test_an_iterator_that_is_read_again_is_named_before_a_failure(
    tmp_path, capsys, source, num_read
):
    text = f"""
        class Reader:
            position = 0
            def __iter__(self):
                return self
            def __next__(self):
                print("read")
                self.position += 1
                return torch.full((4, 8), self.position / 10)
        batches = {source}
        for step in range(15):
            update(next(batches))
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    script.attached(fail_after=11)
    assert capsys.readouterr().err.count("A restart reads batches again") == (num_read == 15)
    assert script.attached() == expected
    assert capsys.readouterr().out.count("read") == num_read


def test_a_progress_logger_over_step_numbers_gets_no_advice_about_loaders(tmp_path, capsys):
    text = """
        from tests.rigs.cost_clock import CLOCK
        def log_every(numbers):
            for number in numbers:
                yield number
                CLOCK.advance(0.05)
        batches = iter(DataLoader(torch.ones(60, 8), batch_size=4))
        for step in log_every(range(15)):
            update(next(batches))
    """
    script = Script(tmp_path, text)
    assert script.attached() == script.plain()
    assert "A restart reads" not in capsys.readouterr().err


def test_reopening_a_stream_is_not_reported_as_the_cost_of_its_items(tmp_path, capsys):
    text = """
        from tests.rigs.cost_clock import CLOCK
        class SlowToOpen(torch.utils.data.IterableDataset):
            def __iter__(self):
                CLOCK.advance(2.0)
                yield from (torch.full((8,), number / 100) for number in range(100))
        batches = iter(DataLoader(SlowToOpen(), batch_size=4))
        next(batches)
        for step in range(15):
            update(next(batches))
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    script.attached(fail_after=11)
    assert script.attached() == expected
    messages = capsys.readouterr().err
    assert messages.count("A restart reads batches again") == 2
    assert "WARNING: A restart reads" not in messages


@pytest.mark.long
def test_each_fold_of_a_cross_validation_gets_a_run(tmp_path):
    text = """
        def main():
            scores = []
            for fold in range(3):
                network = small_model()
                descent = torch.optim.SGD(network.parameters(), lr=0.1)
                for step in range(6):
                    loss = network(torch.randn(4, 8)).square().mean()
                    loss.backward()
                    descent.step()
                    descent.zero_grad()
                    tick()
                scores.append(loss.item())
            return scores
        del optimizer, update
        result = main()
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    assert script.attached(fail_after=11) is None
    assert script.attached() == expected and script.num_updates == 9
    assert sorted(path.name for path in tmp_path.glob("run*")) == ["run", "run-2", "run-3"]


@pytest.mark.long
def test_a_script_that_also_resumes_by_itself_continues_from_the_snapshot(tmp_path):
    text = """
        first = 0
        if (folder / "own.pt").exists():
            saved = torch.load(folder / "own.pt")
            model.load_state_dict(saved["model"])
            first = saved["epoch"] + 1
        for epoch in range(first, 3):
            for step in range(5):
                update(torch.randn(4, 8) + epoch)
            torch.save({"model": model.state_dict(), "epoch": epoch}, folder / "own.pt")
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    (tmp_path / "own.pt").unlink()
    assert script.attached(fail_after=8) is None
    assert script.attached() == expected and script.num_updates == 9
