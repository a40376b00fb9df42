"""Datasets whose attributes change while they are read."""

from tests.generator.catalogue import habit

WORKERS = {
    "": (0.6, ""),
    "_in_worker": (0.3, ", num_workers=1"),
    "_in_persistent_worker": (0.2, ", num_workers=1, persistent_workers=True"),
}

FADING = """
class Decoded(torch.utils.data.Dataset):
    def __init__(self, rows):
        self.rows, self.decoded, self.jitter = rows, {}, 0.3

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        if index not in self.decoded:
            self.decoded[index] = self.rows[index].repeat(20_000)
        return self.decoded[index][-5:] + self.jitter * torch.rand(5)
"""
SPLITTING = """
class Splitter:
    def __init__(self):
        self.pieces = {}

    def split(self, word):
        return self.pieces.setdefault(word, word.partition("7"))

class Sentences(torch.utils.data.Dataset):
    def __init__(self, rows):
        self.rows, self.splitter = rows, Splitter()

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        words = map(str, range(1000 * index, 1000 * index + 1500))
        return self.rows[index] + sum(len(self.splitter.split(word)[0]) for word in words) / 1e4
"""
NUMBERING = """
class Numbered(torch.utils.data.Dataset):
    def __init__(self, rows):
        self.rows, self.ids = rows, {}

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index] + self.ids.setdefault(f"word {index}", len(self.ids)) / 32
"""
# The folder is named by the process, so each restart finds an empty one, as on another host.
STAGING = """
class Staged(torch.utils.data.Dataset):
    def __init__(self, rows):
        self.rows, self.staged = rows, set()
        self.disk = Path(f"../local-disk/{os.getpid()}-{id(self)}")

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        shard, row = divmod(index, 8)
        if shard not in self.staged:
            self.disk.mkdir(parents=True, exist_ok=True)
            np.save(self.disk / f"{shard}.npy", self.rows[8 * shard :][:8].numpy())
            self.staged.add(shard)
        return torch.from_numpy(np.load(self.disk / f"{shard}.npy")[row])
"""
CONNECTING = """
class Connected(torch.utils.data.Dataset):
    def __init__(self, rows):
        self.rows, self.client = rows, None
        self.options = {"backend": {"type": "memory"}, "scale": 2}

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        if self.client is None:
            self.client = {"memory": self.rows.__getitem__}[self.options["backend"].pop("type")]
        return self.client(index) / self.options["scale"]
"""

for suffix, (weight, options) in WORKERS.items():
    for name, kind, parts in (
        (
            "fading_beside_cache",
            "Decoded",
            {"top": FADING, "epoch": "loader.dataset.jitter *= 0.7"},
        ),
        ("tokenizer_cache", "Sentences", {"top": SPLITTING}),
        ("growing_vocabulary", "Numbered", {"top": NUMBERING}),
        ("staged_shards", "Staged", {"top": STAGING}),
        ("lazy_client", "Connected", {"top": CONNECTING}),
    ):
        habit(
            "loader",
            name + suffix,
            weight,
            tags="loader picklable_in_worker" if options else "loader",
            excludes="ranks new_dataset_each_epoch",  # which replaces the loader
            build=f"loader = torch.utils.data.DataLoader({kind}(data), 8, shuffle=True{options})",
            **parts,
        )

habit(
    "setup",
    "workers_of_a_fork_server",
    60,
    needs="picklable_in_worker function",
    excludes="console_script",
)
habit(
    "loader",
    "pipe_in_persistent_worker",
    0.5,
    "WeNet",
    tags="loader",
    excludes="ranks",
    top="""
    class Sorted(torch.utils.data.IterDataPipe):
        def __init__(self, source):
            self.source, self.waiting = source, []

        def __len__(self):
            return len(self.source)

        def __iter__(self):
            self.waiting += self.source
            for start in range(0, len(self.waiting), 4):
                yield from sorted(self.waiting[start : start + 4], key=torch.sum)
            self.waiting = []
    """,
    build="""
    pipe = Sorted(torch.utils.data.datapipes.iter.IterableWrapper(list(data)).shuffle())
    loader = torch.utils.data.DataLoader(pipe, 8, num_workers=1, persistent_workers=True)
    """,
)
habit(
    "loader",
    "seeds_its_augmentation_on_first_use",
    1,
    "PARSeq",
    tags="loader",
    needs="epochs",
    top="""
    OPERATORS = {}

    class Augmented(torch.utils.data.Dataset):
        def __init__(self, rows):
            self.rows = rows

        def __len__(self):
            return len(self.rows)

        def __getitem__(self, index):
            dice = OPERATORS.setdefault("noise", np.random.default_rng(42))
            return self.rows[index] + dice.normal() / 10
    """,
    build="loader = torch.utils.data.DataLoader(Augmented(data[rank::world]), 8, num_workers=1)",
)
habit(
    "loader",
    "holds_an_int_enum",
    3,
    "Chinese-CLIP",
    tags="loader",
    needs="epochs",
    imports="import enum",
    top="""
    class Resampling(enum.IntEnum):
        BICUBIC = 3

    class Resized(torch.utils.data.Dataset):
        def __init__(self, rows):
            self.rows, self.options = rows, {"resample": Resampling.BICUBIC}

        def __len__(self):
            return len(self.rows)

        def __getitem__(self, index):
            return self.rows[index] / self.options["resample"].value
    """,
    build="loader = torch.utils.data.DataLoader(Resized(data[rank::world]), 8)",
)

habit(
    "loader",
    "relabels_its_samples",
    4,
    tags="loader",
    excludes="ranks",
    imports="import pandas as pd",
    top="""
    class Weighted(torch.utils.data.Dataset):
        def __init__(self, rows):
            self.rows = rows
            self.files = [Path(str(number)) for number in range(len(rows))]
            self.notes = [{"file": file, "sign": 1} for file in self.files]
            self.table = pd.DataFrame({"weight": [1.0] * len(rows)})

        def __len__(self):
            return len(self.rows)

        def __getitem__(self, index):
            weight = self.notes[index]["sign"] * float(self.table.weight[index])
            return self.rows[int(self.files[index].name)] * weight
    """,
    build="loader = torch.utils.data.DataLoader(weighted := Weighted(data), 8, shuffle=True)",
    epoch="""
    weighted.table.loc[epoch : epoch + 3, "weight"] = 0.5
    weighted.notes[epoch % len(weighted)]["sign"] *= -1
    weighted.files.append(weighted.files.pop(0))
    """,
)
