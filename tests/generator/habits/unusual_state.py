"""Loaders, handles and optimizers that a restart can misread."""

from tests.generator.catalogue import habit

for name, limit in (("remembered_pass", None), ("remembered_pass_left_early", 2)):
    habit(
        "state",
        name,
        4,
        "speechbrain",
        tags="remembering",
        needs="own_loop",
        excludes="remembering",
        imports="import itertools",
        top="""
        class Remembering(torch.utils.data.DataLoader):
            def __iter__(self):
                self.newest = super().__iter__()
                return self.newest
        """,
        build="validation, validated = Remembering(data[:12], 4), []",
        epoch=f"""
        validated.append([rows.sum().item() for rows in itertools.islice(validation, {limit})])
        validated.append(validation.newest._num_yielded)
        """,
        after='Path(out, "validated.txt").write_text(str(validated))',
    )
habit(
    "state",
    "process_handles",
    8,
    needs="epochs",
    imports="import psutil",
    epoch_start="process, own_pid = psutil.Process(), os.getpid()",
    epoch="assert process.memory_info().rss and own_pid == os.getpid()",
)
habit(
    "state",
    "data_stages",
    8,
    needs="own_loop",
    batch="""
    if step % 6 == 0:
        extra = iter(torch.utils.data.DataLoader(data[step % 5 :], 1, shuffle=True))
    batch = batch + 0.1 * next(extra)
    """,
)
habit(
    "state",
    "power_sgd",
    12,
    needs="ddp",
    imports="from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power",
    wrap="net.register_comm_hook(power.PowerSGDState(None, 1, 2, 1), power.powerSGD_hook)",
)
habit(
    "state",
    "empty_first_step",
    6,
    "OLMo-core",
    needs="own_loop",
    imports="from torch.distributed.checkpoint.state_dict import get_state_dict",
    build="get_state_dict(model, optimizer)",
)
habit(
    "state",
    "optimizer_in_model",
    8,
    needs="own_loop",
    build="model.optimizer = optimizer",
    batch="optimizer = model.optimizer",
)
habit(
    "state",
    "logs_arrays",
    40,
    "stanford_alpaca",
    needs="trainer",
    excludes="trainer_resumes",
    imports="import transformers",
    # The Trainer's own save would refuse such a log.
    top="transformers.TrainerState.save_to_json = lambda state, path: None",
    step='trainer.log({"by_class": np.arange(3) * value, "bias": model[0].bias.detach().clone()})',
)
habit(
    "state",
    "odd_metrics",
    40,
    needs="lightning",
    step="self.trainer.callback_metrics.update(by_class=np.arange(3) * value, scorer=score)",
)
habit(
    "state",
    "scripted_layer",
    6,
    "mace",
    needs="own_loop",
    excludes="moving_average",
    # After a few calls, TorchScript would change to a graph that may round differently.
    top="torch._C._set_graph_executor_optimize(False)",
    model="""
    model[0].register_buffer("spare", torch.ones(2))
    model[0] = torch.jit._script.script(model[0])
    """,
)
habit(
    "state",
    "library_layer_keeps_offsets",
    6,
    excludes="scripted_layer checkpoint_holds_objects",
    top="""
    class Shift(torch.nn.Module):
        __module__ = "transformers.models.example"

        def __init__(self):
            super().__init__()
            self.offsets = None

        def forward(self, rows):
            shift = 0 if self.offsets is None else 0.01 * self.offsets.sum()
            if self.training:
                self.offsets = rows.argmax(-1)
            return rows + shift
    """,
    model="""
    model[0].shift = Shift()
    model[0].register_forward_hook(lambda layer, inputs, rows: layer.shift(rows))
    """,
)
habit(
    "state",
    "evaluator_keeps_native_results",
    4,
    "RT-DETR",
    needs="own_loop",
    imports="import hashlib",
    top="""
    class Evaluator:
        def evaluate(self, model):
            self.by_image = [hashlib.md5(str(score(model)).encode()) for _ in range(8)]

    evaluator = Evaluator()
    """,
    epoch="evaluator.evaluate(model)",
)
habit(
    "state",
    "hook_for_each_epoch",
    2,
    "RigL",
    needs="epochs",
    build="handles = []",
    shuffle="""
    while handles:
        handles.pop().remove()
    handles.append(next(model.parameters()).register_hook(lambda grad: grad / (1 + epoch)))
    """,
)
habit(
    "state",
    "builds_a_layer_on_first_use",
    2,
    "LAVIS",
    top="""
    class Lazy(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.squash = None

        def forward(self, rows):
            if self.squash is None:
                self.squash = torch.nn.Softsign()
            return self.squash(rows)
    """,
    model="model.append(Lazy())",
)
habit(
    "state",
    "layer_carries_its_output",
    5,
    "awd-lstm-lm",
    excludes="scripted_layer checkpoint_holds_objects",
    top="""
    class Carry(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.hidden, self.num_calls = None, 0
            self.register_buffer("scale", torch.tensor(0.1), persistent=False)

        def forward(self, rows):
            if self.training:
                self.num_calls += 1
                before = 0 if self.hidden is None else self.hidden.detach()
                self.hidden = rows.mean(0) + 0.5 * before
                return rows + self.scale * self.hidden / self.num_calls
            return rows
    """,
    model="model.append(Carry())",
)
habit(
    "state",
    "updates_a_tensor_by_hand",
    5,
    needs="epochs",
    build="""
    class Dice(__import__("random").Random):
        pass

    multiplier, own_dice = torch.zeros(1, requires_grad=True), Dice(seed)
    multiplier.num_uses = 0
    """,
    updated="""
    (multiplier - own_dice.random()).square().sum().backward()
    multiplier.num_uses += 1
    if multiplier.num_uses % 3 == 0:
        multiplier.data -= 0.1 * multiplier.grad
        multiplier.grad = None
    """,
    after='Path(out, "multiplier.txt").write_text(str(multiplier.item()))',
)
habit(
    "state",
    "changes_process_settings",
    5,
    needs="epochs",
    updated="""
    if step == 2:
        os.environ["WEIGHT_NOISE"] = "0.01"
        torch.backends.cudnn.benchmark = True
    """,
    after="""
    switches = os.getenv("WEIGHT_NOISE"), torch.backends.cudnn.benchmark
    Path(out, "switches.txt").write_text(str(switches))
    """,
)
habit(
    "state",
    "state_in_libraries",
    4,
    imports="import functools\nimport queue",
    top="""
    torch.nn.functional.input_scale, recent_means = 1.0, queue.Queue()

    @functools.lru_cache(4)
    def fixed_shift(number):
        return torch.rand(()).item() / 10
    """,
    batch="""
    if step == 2:
        torch.nn.functional.input_scale = 0.9
    recent_means.put(batch.mean().item())
    oldest_mean = recent_means.get() if recent_means.qsize() > 3 else 0
    batch = batch * torch.nn.functional.input_scale + fixed_shift(step % 3) + oldest_mean / 10
    """,
)
