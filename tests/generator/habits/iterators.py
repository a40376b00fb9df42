"""Loops that renew an iterator or an optimizer, and loops beside the training."""

from tests.generator.catalogue import habit
from tests.generator.habits.loops import OWN_LOOP

LOOP = """
loader = torch.utils.data.DataLoader(data[rank::world][:20], 8, shuffle=True)
{before}
for epoch in range(EPOCHS):
    {epoch_start}
    for _ in range(BATCHES):
        batch = next({source})
        <update>
    <end_epoch>
"""

habit(
    "loop",
    "library_renews_its_pass",
    2,
    "BasicSR",
    **OWN_LOOP,
    excludes="loader",
    imports="import feeding",
    loop=LOOP.format(before="source = feeding.Endless(loader)", epoch_start="", source="source"),
)
habit(
    "loop",
    "prefetcher_with_next",
    2,
    "LAVIS",
    **OWN_LOOP,
    excludes="loader",
    top="""
    class Ahead:
        def __init__(self, loader):
            self.loader = loader

        def __iter__(self):
            batches = iter(self.loader)
            ready = next(batches)
            for batch in batches:
                yield ready
                ready = batch
            yield ready

        def __next__(self):
            raise NotImplementedError

    class Endless:
        def __init__(self, loader):
            self.loader, self.batches = loader, iter(loader)

        def __next__(self):
            batch = next(self.batches, None)
            if batch is None:
                self.batches = iter(self.loader)
            return next(self.batches) if batch is None else batch
    """,
    loop=LOOP.format(before="source = Endless(Ahead(loader))", epoch_start="", source="source"),
)
habit(
    "loop",
    "iterator_in_an_attribute",
    2,
    **OWN_LOOP,
    excludes="loader",
    imports="import itertools, types",
    loop=LOOP.format(
        before="feed = types.SimpleNamespace()",
        epoch_start="feed.batches = itertools.chain(loader, loader)",
        source="feed.batches",
    ),
)
habit(
    "after",
    "probe_on_rank_0",
    1,
    needs="ranks own_loop",
    after="""
    if rank == 0:
        probe = torch.nn.Linear(4, 1)
        prober = torch.optim.SGD(probe.parameters(), lr=0.1)
        for _ in range(3):
            probe(data[:, :4]).square().mean().backward()
            prober.step()
        Path(out, "probe.txt").write_text(str(probe.weight.tolist()))
    """,
)
habit(
    "state",
    "replaces_its_optimizer",
    3,
    "fine-tuning scripts that unfreeze a backbone",
    needs="epochs",
    shuffle="""
    if epoch == 1:
        optimizer = torch.optim.Adam(model.parameters(), lr=0.003)
    """,
)
habit(
    "state",
    "unfreezes_a_scale",
    2,
    "fine-tuning scripts that add a parameter group",
    needs="epochs",
    excludes="replaces_its_optimizer",
    build="scale = torch.ones(())",
    shuffle="""
    if epoch == 1:
        optimizer.add_param_group({"params": [scale.requires_grad_()], "lr": 0.1})
    if epoch >= 1:
        optimizer.zero_grad()
        scale.square().backward()
    """,
    finish='Path(out, "scale.txt").write_text(str(scale.item()))',
)
habit(
    "state",
    "switches_a_function",
    2,
    "scripts that change their loss after a warm-up",
    needs="epochs",
    build="squash, squashed = torch.sin, []",
    shuffle="""
    squashed.append(squash(torch.ones(())).item())
    if epoch == 1:
        squash = torch.nn.functional.softplus
    """,
    finish='Path(out, "squashed.txt").write_text(str(squashed))',
)
habit(
    "state",
    "asks_an_iterator_for_its_length",
    5,
    needs="epochs",
    build="extra_steps = (number for number in range(10**4))",
    updated='len(extra_steps) if hasattr(extra_steps, "__len__") else next(extra_steps)',
    after='Path(out, "extra_steps.txt").write_text(str(next(extra_steps)))',
)
