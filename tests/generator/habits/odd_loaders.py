"""Legal loaders, batches and signal handlers that a hook or a restore can trip over."""

from tests.generator.catalogue import habit

habit(
    "loader",
    "batch_with_a_view",
    0.5,
    "flair",
    tags="loader",
    imports="import types",
    top="""
    def with_names(rows):
        batch = torch.stack(rows)
        batch.label_names = types.MappingProxyType({0: "low"})
        return batch
    """,
    build="""
    loader = torch.utils.data.DataLoader(data[rank::world], 8, shuffle=True, collate_fn=with_names)
    """,
)
habit(
    "loader",
    "loader_with_old_names",
    0.5,
    tags="loader",
    excludes="ranks",
    top="""
    class Loader(torch.utils.data.DataLoader):
        def __getattribute__(self, name):
            return super().__getattribute__({"rows_per_batch": "batch_size"}.get(name, name))
    """,
    build="loader = Loader(data, 8, shuffle=True)",
)
habit(
    "loader",
    "loader_prepares_its_iterator",
    0.5,
    "RecBole",
    tags="loader",
    top="""
    class Loader(torch.utils.data.DataLoader):
        is_starting = False

        def __iter__(self):
            Loader.is_starting = True
            batches = super().__iter__()
            Loader.is_starting = False
            return batches

        def __getattribute__(self, name):
            found = super().__getattribute__(name)
            return range(len(found)) if name == "dataset" and not Loader.is_starting else found
    """,
    build="loader = Loader(data[rank::world], 8, shuffle=True)",
)
habit(
    "loader",
    "shared_epoch_counter",
    0.5,
    "MosaicML Streaming",
    tags="loader",
    excludes="rank_leaves_out_a_batch",  # that needs a loader with a length
    imports="import multiprocessing",
    top="""
    class Stream(torch.utils.data.IterableDataset):
        def __init__(self, rows):
            self.rows, self.next_epoch = rows, multiprocessing.Value("i", 0)

        def __iter__(self):
            self.next_epoch.value += 1
            order = np.random.default_rng(self.next_epoch.value).permutation(len(self.rows))
            yield from self.rows[order]
    """,
    build="loader = torch.utils.data.DataLoader(Stream(data[rank::world]), 8)",
)
habit(
    "state",
    "passes_on_locals",
    4,
    "flair",
    top="""
    def settings(rate, unused):
        given = locals()
        for name in ["unused"]:
            given.pop(name)
        return given
    """,
    after='Path(out, "settings.txt").write_text(str(settings(0.1, None)))',
)
habit(
    "state",
    "own_sigterm_handler",
    4,
    "Megatron-LM",
    needs="iterations direct",
    excludes="several",
    imports="import signal",
    top="""
    received = []

    def on_any_rank(flag):
        total = torch.tensor(float(flag))
        if torch.distributed.is_initialized():
            torch.distributed.all_reduce(total)
        return bool(total)
    """,
    build="signal.signal(signal.SIGTERM, lambda number, _: received.append(number))",
    batch="""
    must_stop = on_any_rank(len(received))
    if must_stop:
        sys.exit(0)
    """,
)
habit(
    "state",
    "caches_constants",
    4,
    "edm",
    top="""
    made = {}

    def constant(value):
        key = value, np.dtype("float32"), torch.contiguous_format
        return made.setdefault(key, torch.tensor(value))
    """,
    batch="batch = batch * constant(1.0 + step % 2)",
)
habit(
    "loader",
    "sampler_learns_its_length",
    0.5,
    "FunASR",
    tags="loader",
    needs="epochs",
    excludes="rank_leaves_out_a_batch",
    top="""
    class Batches:
        def __init__(self, num_rows):
            self.num_rows, self.num_batches = num_rows, 1

        def __iter__(self):
            batches = [one.tolist() for one in torch.randperm(self.num_rows).split(8)]
            self.num_batches = len(batches)
            return iter(batches)

        def __len__(self):
            return self.num_batches
    """,
    build="""
    own_rows = data[rank::world]
    loader = torch.utils.data.DataLoader(own_rows, 8)
    """,
    shuffle="loader = torch.utils.data.DataLoader(own_rows, batch_sampler=Batches(len(own_rows)))",
)
habit(
    "loader",
    "edits_its_batch_sampler",
    2,
    "scripts that raise their batch size, or set a sampler's epoch through the loader",
    tags="loader",
    needs="epochs",
    build="loader = torch.utils.data.DataLoader(data[rank::world], 8, shuffle=True)",
    shuffle="loader.batch_sampler.batch_size = 8 + epoch % 2",
)
