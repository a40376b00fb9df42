"""Containers, generators, handles and names that a restore can get wrong."""

from tests.generator.catalogue import habit

habit(
    "loop",
    "limited_generator",
    3,
    tags="own_loop",
    excludes="loader",
    imports="import itertools",
    top="""
    def windows(rows, place):
        while True:
            place["row"] += 3
            yield rows.roll(-place["row"], 0)[:8]
    """,
    build="<wrap>\noptimizer = torch.optim.AdamW(model.parameters(), lr=<lr>)\nstep = 0",
    loop="""
    place = {"row": 0}
    for batch in itertools.islice(windows(data[rank::world], place), EPOCHS * BATCHES):
        <batch>
        loss = (net(batch[:, :4]) - batch[:, 4:]).square().mean()
        mark("step")
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        <updated>
        step += 1
        value = loss.item()
        <step>
        if step % BATCHES == 0:
            epoch = step // BATCHES - 1
            mark("save")
            <epoch>
            mark("save")
    """,
)
habit(
    "state",
    "dict_with_own_setitem",
    8,
    "fairseq",
    needs="own_loop",
    top="""
    class Meters(dict):
        def __init__(self):
            self.priorities = []

        def __setitem__(self, name, entry):
            priority, value = entry
            self.priorities.append(priority)
            super().__setitem__(name, value)
    """,
    build="meters = Meters()",
    step='meters[f"loss {step % 3}"] = step, value',
    after='Path(out, "meters.txt").write_text(str([meters, meters.priorities]))',
)
habit(
    "state",
    "generator_takes_turns",
    8,
    "mae",
    needs="epochs",
    top="""
    class Turns:
        is_open = False

        def weights(self):
            while True:
                assert not self.is_open
                self.is_open = True
                yield torch.ones(())
    """,
    build="turns = Turns()\nbatch_weights = turns.weights()",
    batch="batch = batch * next(batch_weights)",
    updated="turns.is_open = False",
)
habit(
    "state",
    "task_for_each_epoch",
    8,
    needs="epochs",
    imports="import rich.progress",
    build="bars = rich.progress.Progress(disable=True)",
    epoch_start='task = bars.add_task("epoch", total=BATCHES)',
    step="bars.advance(task)",
)
habit(
    "state",
    "renewed_iterator",
    8,
    needs="epochs",
    build="""
    held_out = torch.utils.data.DataLoader(data[:8], 4, generator=torch.Generator())
    waiting, sums = iter(held_out), []
    """,
    updated="""
    if step % 3 == 1:
        sums.append([next(waiting).sum().item() for _ in range(2)])
        waiting = iter(held_out)
    """,
    after='Path(out, "sums.txt").write_text(str(sums))',
)
habit(
    "state",
    "validation_named_loss",
    8,
    needs="epochs",
    step="""
    if step % 3 == 0:
        loss = 1000 * model(data[:8, :4]).detach().square().mean()
    """,
)
habit(
    "loop",
    "loss_with_another_name",
    3,
    tags="own_loop",
    build="<wrap>\noptimizer = torch.optim.AdamW(model.parameters(), lr=<lr>)\nstep = 0",
    excludes="loader",
    loop="""
    for epoch in range(EPOCHS):
        for batch in data[torch.randint(len(data), (world, BATCHES, 8))[rank]]:
            <batch>
            error = (net(batch[:, :4]) - batch[:, 4:]).square().mean()
            mark("step")
            optimizer.zero_grad()
            error.backward()
            optimizer.step()
            <updated>
            step += 1
            value = error.item()
            <step>
        mark("save")
        <epoch>
        mark("save")
    """,
)
habit(
    "state",
    "returned_iterator",
    6,
    "VAR",
    needs="epochs",
    build="""
    def endless_batches():
        order = torch.utils.data.RandomSampler(data, True, 10**4, torch.Generator().manual_seed(1))
        return iter(torch.utils.data.DataLoader(data, 2, sampler=order))
    extra_batches, extra_sums = endless_batches(), []
    """,
    updated="extra_sums.append(next(extra_batches).sum().item())",
    after='Path(out, "extra_sums.txt").write_text(str(extra_sums))',
)
habit(
    "state",
    "settings_beside_a_thread",
    8,
    imports="import threading",
    top="""
    class Average:
        def __init__(self):
            self.value, self.lock, self.logger = 0.0, threading.Lock(), logging.getLogger("average")

    class Noise:
        saver = average = None
        is_saving = is_on = False
        calls = mask_time = 0

        def add(self, batch):
            if not self.is_saving:
                self.saver, self.is_saving = threading.Thread(), True
            self.calls += bool(self.saver.name)
            if self.calls == 2:
                self.is_on, self.mask_time, self.average = True, 0.25, Average()
            if self.is_on:
                self.average.value += self.mask_time
                batch = batch + 0.01 * self.average.value
            return batch
    """,
    build="noise_source = Noise()",
    batch="batch = noise_source.add(batch)",
)
habit(
    "state",
    "replay_buffer_as_dataset",
    6,
    needs="own_loop",
    top="""
    class Replay(torch.utils.data.Dataset):
        def __init__(self):
            self.rows, self.start = None, 0

        def add(self, batch):
            if self.rows is None:
                self.rows = torch.zeros(3, batch.shape[1])
            self.rows[self.start % 3], self.start = batch[0], self.start + 1
    """,
    build="replay, start = Replay(), time.time()",
    batch="replay.add(batch)\nbatch = batch + 0.1 * replay.rows.mean(0)",
    updated="if time.time() - start > 1e6:\n    break",
)
