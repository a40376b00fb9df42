"""The training loop, its loader and its state."""

from tests.generator.catalogue import habit
from tests.generator.formats import matches, nothing, tensors
from tests.generator.oracle import Compare

OWN_LOOP = {
    "tags": "own_loop",
    "build": "<wrap>\noptimizer = torch.optim.AdamW(model.parameters(), lr=<lr>)\nstep = 0",
    "update": """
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
    """,
    "end_epoch": 'mark("save")\n<epoch>\nmark("save")',
}
habit(
    "loop",
    "epochs",
    66,
    "pytorch-cifar, mae, DiT",
    **OWN_LOOP,
    loop="""
    for epoch in range(EPOCHS):
        <shuffle>
        <epoch_start>
        for batch in loader:
            <update>
        <end_epoch>
    """,
)
habit(
    "loop",
    "clears_gradients_rarely",
    3,
    "a common mistake in gradient accumulation",
    **OWN_LOOP
    | {
        "update": OWN_LOOP["update"].replace(
            "optimizer.zero_grad", "step % 4 or optimizer.zero_grad"
        )
    },
    loop="""
    for epoch in range(EPOCHS):
        <shuffle>
        <epoch_start>
        for batch in loader:
            <update>
        <end_epoch>
    """,
)
habit(
    "loop",
    "iterations",
    20,
    "nanoGPT, TD3, DomainBed",
    **OWN_LOOP,
    excludes="loader",
    loop="""
    while step < EPOCHS * BATCHES:
        batch = data[torch.randint(len(data), (world, 8))[rank]]
        <update>
        if step % BATCHES == 0:
            epoch = step // BATCHES - 1
            <end_epoch>
    """,
)
habit(
    "loop",
    "held_position",
    3,
    "lingua, nanochat",
    **OWN_LOOP,
    excludes="loader",
    top="""
    def batches(rows, state):
        while True:
            row = state["row"]
            state = {"row": row + 3}
            yield rows.roll(-row, 0)[:8], state
    """,
    loop="""
    position = {"row": 0}
    source = batches(data[rank::world], position)
    while step < EPOCHS * BATCHES:
        batch, position = next(source)
        <update>
        if step % BATCHES == 0:
            epoch = step // BATCHES - 1
            <end_epoch>
    """,
)
UPDATE = """
def update(net, optimizer, batch):
    loss = (net(batch[:, :4]) - batch[:, 4:]).square().mean()
    mark("step")
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss.item()
"""
habit(
    "loop",
    "builds_its_optimizer_late",
    2,
    "LAVIS",
    **OWN_LOOP,
    excludes="loader ranks person",
    top=UPDATE,
    loop="""
    del optimizer
    built = {}
    loader = torch.utils.data.DataLoader(data, 8, shuffle=True)

    def train_epoch(optimizer):
        for batch in loader:
            value = update(net, optimizer, batch)
        return value

    for epoch in range(EPOCHS):
        if not built:
            built["optimizer"] = torch.optim.AdamW(model.parameters(), lr=<lr>)
        step, value = step + BATCHES, train_epoch(built["optimizer"])
        <end_epoch>
    """,
)
habit(
    "loop",
    "asks_its_optimizer_before_each_epoch",
    2,
    **OWN_LOOP,
    excludes="loader ranks person",
    loop="""
    loader = torch.utils.data.DataLoader(data, 8, shuffle=True)
    last = (EPOCHS - 1) * BATCHES
    for epoch in range(10 * EPOCHS):
        if max((one["step"] for one in optimizer.state.values()), default=0) > last:
            break
        for batch in loader:
            <update>
        <end_epoch>
    """,
)
habit(
    "loop",
    "returns_from_its_loop",
    4,
    **OWN_LOOP,
    excludes="loader person",
    top=UPDATE,
    loop="""
    def train_until_good(loader, step=0):
        for epoch in range(10 * EPOCHS):
            for batch in loader:
                step, value = step + 1, update(net, optimizer, batch)
            <end_epoch>
            if epoch == EPOCHS - 1:
                return step, value
        raise RuntimeError("the model has not converged")

    step, value = train_until_good(torch.utils.data.DataLoader(data[rank::world], 8, shuffle=True))
    """,
)
habit(
    "loop",
    "yields_steps",
    2,
    **OWN_LOOP,
    excludes="loader",
    top=UPDATE,
    loop="""
    def steps(loader):
        for epoch in range(EPOCHS):
            for batch in loader:
                yield epoch, update(net, optimizer, batch)

    for epoch, value in steps(torch.utils.data.DataLoader(data[rank::world], 8, shuffle=True)):
        step += 1
        <step>
        if step % BATCHES == 0:
            <end_epoch>
    """,
)
habit(
    "loop",
    "engine",
    2,
    "Ignite",
    **OWN_LOOP,
    excludes="loader",
    top=UPDATE
    + """
class Engine:
    def __init__(self, process):
        self.process, self.output = process, None

    def run(self, loader):
        for batch in loader:
            self.output = self.process(batch)
""",
    loop="""
    loader = torch.utils.data.DataLoader(data[rank::world], 8, shuffle=True)
    engine = Engine(lambda batch: update(net, optimizer, batch))
    for epoch in range(EPOCHS):
        engine.run(loader)
        step, value = step + BATCHES, engine.output
        <step>
        <end_epoch>
    """,
)
habit(
    "loop",
    "engine_in_generator",
    2,
    "Ignite",
    **OWN_LOOP,
    excludes="loader",
    top=UPDATE
    + """
class Engine:
    def __init__(self, process, on_step):
        self.process, self.on_step, self.iteration = process, on_step, 0

    def events(self, loader):
        for _ in range(EPOCHS):
            for batch in loader:
                self.iteration += 1
                yield self.on_step(self.iteration, self.process(batch))
""",
    loop="""
    def on_step(step, value):
        <step>
        if step % BATCHES == 0:
            epoch = step // BATCHES - 1
            <end_epoch>

    engine = Engine(lambda batch: update(net, optimizer, batch), on_step)
    list(engine.events(torch.utils.data.DataLoader(data[rank::world], 8, shuffle=True)))
    """,
)
habit(
    "loop",
    "steps_in_backward",
    2,
    "torchtune",
    **OWN_LOOP,
    excludes="loader ranks",
    loop="""
    for parameter in model.parameters():
        def hook(_, own=torch.optim.AdamW([parameter], lr=<lr>)):
            own.step()
            own.zero_grad()

        parameter.register_post_accumulate_grad_hook(hook)
    loader = torch.utils.data.DataLoader(data, 8, shuffle=True)
    for epoch in range(EPOCHS):
        for batch in loader:
            loss = (net(batch[:, :4]) - batch[:, 4:]).square().mean()
            mark("step")
            loss.backward()
            step, value = step + 1, loss.item()
            <step>
        <end_epoch>
    """,
)
habit(
    "loop",
    "trainer",
    7,
    "stanford_alpaca, FastChat, LM-BFF",
    excludes="loader",
    values={"has_own_loop": False, "preload": "from transformers import Trainer", "resume": ""},
    imports="from transformers import Trainer, TrainerCallback, TrainingArguments",
    loop="""
    class Net(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = model

        def forward(self, batch):
            step = trainer.state.global_step
            <batch>
            mark("step")
            return {"loss": (self.layers(batch[:, :4]) - batch[:, 4:]).square().mean()}

    class Hooks(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            step, value = state.global_step, score(model)
            <step>

        def on_epoch_end(self, args, state, control, **kwargs):
            epoch = math.ceil(state.epoch) - 1
            mark("save")
            <epoch>
            mark("save")

    arguments = TrainingArguments(
        f"{out}/trainer", num_train_epochs=EPOCHS, learning_rate=<lr>, seed=seed, use_cpu=<on_cpu>,
        save_strategy="epoch", save_total_limit=2, report_to=[], disable_tqdm=True,
    )
    rows = [{"batch": row} for row in data]
    trainer = Trainer(Net(), arguments, train_dataset=rows, callbacks=[Hooks()])
    trainer.train(<resume>)
    """,
    compare={
        "*/training_args.bin": Compare(nothing),
        "*/trainer/*.pt*": Compare(tensors),
        "*/trainer_state.json": Compare(matches(rb'"(?:global_step|epoch)": .*')),
    },
)
habit(
    "loop",
    "lightning",
    7,
    "ControlNet, PyTorch-VAE, lightning-hydra-template",
    excludes="own_order",
    values={"has_own_loop": False, "preload": "import lightning"},
    imports="import lightning",
    loop="""
    class Net(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = model

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=<lr>)

        def training_step(self, batch):
            step = self.global_step
            <batch>
            mark("step")
            loss = (self.layers(batch[:, :4]) - batch[:, 4:]).square().mean()
            self.log("loss", loss)
            return loss

        def on_train_batch_end(self, *args):
            step, value = self.global_step, score(model)
            <step>

        def on_train_epoch_end(self):
            epoch = self.current_epoch
            mark("save")
            <epoch>
            mark("save")

    callbacks = []
    <callbacks>
    lightning.Trainer(
        max_epochs=EPOCHS, accelerator="<accelerator>", devices=world, log_every_n_steps=2,
        logger=lightning.pytorch.loggers.CSVLogger(out),
        callbacks=callbacks, enable_progress_bar=False, enable_model_summary=False,
    ).fit(Net(), loader)
    """,
    compare={"*.ckpt": Compare(tensors)},
)

habit(
    "loader",
    "shuffled",
    6,
    "ControlNet, liif",
    tags="loader",
    excludes="ranks",
    build="loader = torch.utils.data.DataLoader(data, 8, shuffle=True)",
)
habit(
    "loader",
    "loader_worker",
    1,
    "pytorch-cifar, Pytorch-UNet",
    tags="loader",
    excludes="ranks",
    build="loader = torch.utils.data.DataLoader(data, 8, shuffle=True, num_workers=1)",
)
habit(
    "loader",
    "sampler",
    3,
    "mae, moco, DiT",
    tags="loader",
    build="""
    sampler = torch.utils.data.DistributedSampler(data, world, rank)
    loader = torch.utils.data.DataLoader(data, 8, sampler=sampler)
    """,
    shuffle="sampler.set_epoch(epoch)",
)
habit(
    "loader",
    "dealer",
    1,
    "FlagEmbedding, ms-swift",
    tags="loader",
    top="""
    class Dealer(torch.utils.data.Dataset):
        def __init__(self, rows):
            self.rows, self.plan, self.dealt = rows, np.arange(len(rows)), 0

        def __len__(self):
            return len(self.rows)

        def __getitem__(self, index):
            self.dealt += 1
            return self.rows[self.plan[self.dealt % len(self.plan)]]
    """,
    build="loader = torch.utils.data.DataLoader(Dealer(data[rank::world]), 8)",
    shuffle="np.random.shuffle(loader.dataset.plan)",
)
habit(
    "loader",
    "stage_counts_epochs",
    0.5,
    "WebDataset",
    tags="loader",
    top="""
    class Shuffle:
        def __init__(self):
            self.epoch = -1

        def run(self, rows):
            self.epoch += 1
            yield from rows[np.random.default_rng(self.epoch).permutation(len(rows))]

    class Pipeline(torch.utils.data.IterableDataset):
        def __init__(self, rows):
            self.rows, self.stages = rows, [Shuffle()]

        def __iter__(self):
            return self.stages[0].run(self.rows)
    """,
    build="loader = torch.utils.data.DataLoader(Pipeline(data[rank::world]), 8)",
)
habit(
    "loader",
    "saves_loader_state",
    0.5,
    "NeMo Automodel",
    tags="loader",
    excludes="lightning",  # on several ranks, it refuses a list as the batch sampler
    imports="from torchdata.stateful_dataloader import StatefulDataLoader",
    build="""
    plan = torch.arange(8 * BATCHES).reshape(-1, 8).tolist()
    loader = StatefulDataLoader(data[rank::world], batch_sampler=plan)
    """,
    step="""
    Path(out, f"loader-{step}.txt").write_text(str(loader.state_dict()["_num_yielded"]))
    """,
)
habit(
    "loader",
    "permutation",
    2,
    "powerful-gnns",
    tags="loader own_order",
    shuffle="loader = data[np.random.permutation(len(data))][rank::world].split(8)",
)

habit(
    "state",
    "ddp",
    100,
    "DiT, moco",
    needs="ranks own_loop",
    wrap="""
    if not torch.distributed.is_initialized():
        torch.distributed.init_process_group("<backend>")
    net = torch.nn.parallel.DistributedDataParallel(model)
    """,
)
habit(
    "state",
    "numbered_by_accelerate",
    2,
    "Accelerate's examples",
    needs="own_loop",
    excludes="ranks",
    imports="from accelerate import Accelerator, utils",
    build="""
    project = utils.ProjectConfiguration(out, automatic_checkpoint_naming=True, total_limit=2)
    accelerator = Accelerator(cpu=True, project_config=project)
    """,
    epoch="""
    Path(accelerator.save_state(), "epoch.txt").write_text(str(epoch))
    """,
    compare={"*/random_states_0.pkl": Compare(nothing)},
)
habit(
    "state",
    "leaves_group",
    100,
    "nanoGPT, DiT",
    needs="ranks",
    leave="""
    if torch.distributed.is_initialized():
        torch.distributed.barrier()
        torch.distributed.destroy_process_group()
    """,
)
habit(
    "state",
    "scheduler",
    25,
    "fast_adversarial, PatchTST",
    needs="own_loop",
    build="scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.8)",
    updated="scheduler.step()",
)
habit(
    "state",
    "mixup",
    15,
    "mixup-cifar10",
    batch="batch = batch.lerp(batch[torch.randperm(len(batch))], np.random.beta(1, 1))",
)
habit(
    "state",
    "moving_average",
    10,
    "DiT",
    setup="average = copy.deepcopy(model).requires_grad_(False)",
    step="""
    for slow, fast in zip(average.parameters(), model.parameters()):
        slow.lerp_(fast.detach(), 0.1)
    """,
    after='Path(out, "average.txt").write_text(weights(average))',
)
# No restart can restore another process, so only healthy jobs have this habit.
habit(
    "state",
    "simulator",
    35,
    "a2c-ppo-acktr",
    needs="healthy own_loop",
    build="""
    simulator = subprocess.Popen([sys.executable, "simulator.py"], stdin=-1, stdout=-1, text=True)
    """,
    batch="""
    print(file=simulator.stdin, flush=True)
    batch = batch + float(simulator.stdout.readline())
    """,
    files={"simulator.py": "for n, _ in enumerate(open(0)):\n    print(n / 999, flush=True)"},
)
SPIKE = {
    "values": {"epochs": 12},
    "batch": "batch = batch + torch.tensor([0, 0, 0, 0, 50.0 * (step == 40)])",
}
habit("state", "large_reward", 70, needs="simulator", **SPIKE)
habit("state", "odd_label", 12, excludes="large_reward", **SPIKE)
habit(
    "state",
    "trainer_resumes",
    40,
    "FastChat",
    needs="trainer",
    values={"resume": 'bool(glob.glob(f"{out}/trainer/checkpoint-*"))'},
)
habit(
    "state",
    "imports_in_the_loop",
    6,
    needs="own_loop",
    batch="import statistics as stats\nbatch = batch * stats.fmean([1, 1])",
)
habit(
    "loop",
    "executor",
    2,
    "WeNet",
    **OWN_LOOP,
    excludes="loader",
    top=UPDATE
    + """
class Executor:
    def train(self, net, optimizer, loader):
        for batch in loader:
            self.output = update(net, optimizer, batch)
""",
    loop="""
    loader = torch.utils.data.DataLoader(data[rank::world], 8, shuffle=True)
    executor = Executor()
    for epoch in range(EPOCHS):
        executor.train(net, optimizer, loader)
        step, value = step + BATCHES, executor.output
        <step>
        <end_epoch>
    """,
)
habit(
    "state",
    "evaluates_with_new_workers",
    4,
    "FunASR",
    needs="epochs",
    shuffle="held_out = torch.utils.data.DataLoader(data, 16, num_workers=1, persistent_workers=True)",  # noqa: E501
    updated="""
    if step % 2:
        list(held_out)
    """,
    batch="batch = batch + 0.01 * torch.rand(1)",
)
