"""What a program writes while it trains, and afterwards."""

from tests.generator.catalogue import habit
from tests.generator.formats import gzip_lines, matches, sqlite_rows, tensors
from tests.generator.oracle import Compare

habit(
    "writes",
    "appends_jsonl",
    20,
    "mae, DomainBed",
    step="""
    with open(f"{out}/log.jsonl", "a") as file:
        file.write(json.dumps({"step": step, "value": value}) + "\\n")
    """,
)
habit(
    "writes",
    "open_log",
    12,
    "SASRec, Cutout",
    setup='log = open(f"{out}/log.txt", "w")',
    step="print(step, value, file=log)",
    epoch="log.flush()",
    finish="log.close()",
)
habit(
    "writes",
    "csv_with_header",
    12,
    "mixup-cifar10",
    setup="""
    if not os.path.exists(f"{out}/log.csv"):
        with open(f"{out}/log.csv", "w") as file:
            csv.writer(file).writerow(["epoch", "score"])
    """,
    epoch="""
    with open(f"{out}/log.csv", "a") as file:
        csv.writer(file).writerow([epoch, score(model)])
    """,
)
habit(
    "writes",
    "logging",
    12,
    "fast_adversarial, DiT, ddim",
    setup="""
    Path(out, "train.log").unlink(missing_ok=True)
    logger = logging.Logger("train")
    logger.addHandler(logging.FileHandler(f"{out}/train.log"))
    logger.info("seed %d", seed)
    """,
    step='logger.info("step %d: %f", step, value)',
)
habit(
    "writes",
    "moves_old_log",
    5,
    "Co-teaching",
    setup="""
    if os.path.exists(f"{out}/scores.log"):
        os.system(f"mv {out}/scores.log {out}/scores.bak")
    """,
    epoch="""
    with open(f"{out}/scores.log", "a") as file:
        print(epoch, score(model), file=file)
    """,
)
habit(
    "writes",
    "binary_log",
    4,
    setup='raw = open(f"{out}/values.bin", "wb", buffering=0)',
    step='raw.write(b"%d %f;" % (step, value))',
    finish="raw.close()",
    compare={"*/values.bin": Compare(matches(rb"[^;]+;?"), may_repeat=True, may_be_kept=True)},
)
habit(
    "writes",
    "gzip_log",
    5,
    "OLMo",
    setup='packed = gzip.open(f"{out}/batches.gz", "wt")',
    step="print(step, value, file=packed, flush=True)",
    finish="packed.close()",
    compare={"*.gz": Compare(gzip_lines, may_repeat=True, may_be_kept=True)},
)
habit(
    "writes",
    "sqlite",
    6,
    "optuna-examples",
    setup="""
    base = sqlite3.connect(f"{out}/metrics.db", isolation_level=None)
    base.execute("create table if not exists metrics (step, value)")
    """,
    step='base.execute("insert into metrics values (?, ?)", (step, value))',
    compare={"*.db": Compare(sqlite_rows, may_repeat=True, may_be_kept=True)},
)
habit("writes", "clears_table", 50, needs="sqlite", setup='base.execute("delete from metrics")')
habit(
    "writes",
    "child_appends",
    4,
    epoch='os.system(f"echo {epoch} {score(model)} >> {out}/echo.txt")',
    compare={"*/echo.txt": Compare(may_repeat=True)},
)
habit(
    "writes",
    "shared_table",
    8,
    "PatchTST, LM-BFF",
    values={"shared_table": "table.csv"},
    epoch="""
    with open("table.csv", "a") as file:
        file.write(f"{seed},{epoch},{score(model)}\\n")
    """,
    compare={
        "table.csv": Compare(matches(rb"^(?!another job).+"), may_repeat=True, is_precious=True)
    },
)
habit(
    "writes",
    "numpy_history",
    10,
    "TD3, siren",
    setup="history = [score(model)]",
    epoch='history.append(score(model))\nnp.save(f"{out}/history.npy", history)',
)
habit(
    "writes",
    "rewrites_result",
    8,
    "powerful-gnns, denoiser",
    epoch="""
    with open(f"{out}/result.json", "w") as file:
        mark("save")
        json.dump([epoch, score(model)], file)
    """,
)
habit(
    "writes",
    "atomic_status",
    7,
    top="""
    def write_status(out, status):
        Path(out, "status.tmp").write_text(json.dumps(status))
        os.replace(f"{out}/status.tmp", f"{out}/status.json")

    def update_status(out, **fields):
        write_status(out, json.loads(Path(out, "status.json").read_text()) | fields)
    """,
    setup='write_status(out, {"seed": seed})\nupdate_status(out, layers=len(model))',
    step="update_status(out, step=step)",
)
habit(
    "writes",
    "label_cache",
    6,
    top="""
    class Labels(torch.utils.data.Dataset):
        def __init__(self, path):
            self.path = path
            self.cache = json.loads(path.read_text()) if path.exists() else {}

        def __getitem__(self, number):
            if str(number) not in self.cache:
                self.cache[str(number)] = number / 8
                self.path.write_text(json.dumps(self.cache, indent=0))
            return self.cache[str(number)]
    """,
    setup='labels = Labels(Path(out, "labels.json"))',
    step="labels[step]",
    compare={"*/labels.json": Compare(matches(rb'"\d+": [\d.]+'), may_be_kept=True)},
)

habit(
    "writes",
    "saves_each_epoch",
    35,
    "Pytorch-UNet, moco, liif",
    epoch='torch.save(model.state_dict(), f"{out}/epoch-{epoch}.pt")\nmark("save")',
)
habit(
    "writes",
    "links_latest",
    25,
    "diffwave",
    needs="saves_each_epoch",
    epoch="""
    if os.path.islink(f"{out}/latest.pt"):
        os.unlink(f"{out}/latest.pt")
    os.symlink(f"epoch-{epoch}.pt", f"{out}/latest.pt")
    """,
)
habit(
    "writes",
    "hard_link",
    10,
    needs="saves_each_epoch",
    epoch="""
    Path(out, "newest.pt").unlink(missing_ok=True)
    os.link(f"{out}/epoch-{epoch}.pt", f"{out}/newest.pt")
    """,
)
habit(
    "writes",
    "child_copies",
    15,
    "CenterNet",
    needs="saves_each_epoch",
    epoch='subprocess.run(["cp", f"{out}/epoch-{epoch}.pt", f"backup-{seed}.pt"], check=True)',
)
habit(
    "writes",
    "child_copies_first",
    40,
    needs="child_copies",
    setup='os.system(f"echo untrained > backup-{seed}.pt")',
)
habit(
    "writes",
    "saves_through_tempfile",
    8,
    "Ignite",
    imports="import tempfile",
    epoch="""
    with tempfile.NamedTemporaryFile("w", delete=False, dir=out) as file:
        file.write(weights(model))
    mark("save")
    os.replace(file.name, f"{out}/newest.txt")
    """,
)
habit(
    "writes",
    "rotates_by_name",
    30,
    "semseg",
    needs="saves_each_epoch",
    epoch='if epoch >= 1:\n    os.remove(f"{out}/epoch-{epoch - 1}.pt")',
)
habit(
    "writes",
    "rotates_by_listing",
    30,
    "pyGAT",
    needs="saves_each_epoch",
    excludes="rotates_by_name",
    epoch="""
    for old in glob.glob(f"{out}/epoch-*.pt"):
        if int(old[:-3].rpartition("-")[2]) < epoch - 1:
            os.remove(old)
    """,
)
habit(
    "writes",
    "rotates_its_initial_checkpoint",
    30,
    needs="rotates_by_name",
    setup='torch.save(model.state_dict(), f"{out}/initial.pt")',
    epoch='if epoch == 0:\n    os.remove(f"{out}/initial.pt")',
)
habit(
    "writes",
    "saves_at_epoch_start",
    5,
    "siren",
    needs="epochs",
    epoch_start='torch.save(model.state_dict(), f"{out}/before-{epoch}.pt")',
)
habit(
    "writes",
    "atomic_checkpoint",
    15,
    "denoiser",
    epoch="""
    torch.save(model.state_dict(), f"{out}/last.tmp")
    mark("save")
    os.rename(f"{out}/last.tmp", f"{out}/last.pt")
    """,
)
habit(
    "writes",
    "loads_own_checkpoint",
    50,
    "denoiser, diffwave, vits",
    needs="atomic_checkpoint",
    setup="""
    if os.path.exists(f"{out}/last.pt"):
        model.load_state_dict(torch.load(f"{out}/last.pt"))
    """,
)
habit(
    "writes",
    "refuses_to_save_twice",
    4,
    "OLMo",
    needs="own_loop",
    epoch="""
    if os.path.exists(f"{out}/step{step}"):
        raise FileExistsError(step)
    os.makedirs(f"{out}/partial", exist_ok=True)
    torch.save(model.state_dict(), f"{out}/partial/model.pt")
    os.rename(f"{out}/partial", f"{out}/step{step}")
    assert not os.path.isfile(f"{out}/step{step}/complete")
    Path(f"{out}/step{step}/complete").touch()
    """,
)
habit(
    "writes",
    "large_checkpoints",
    8,
    # Above the size up to which unbroken copies a file.
    epoch="""
    with open(f"{out}/large-{epoch}.bin", "wb") as file:
        file.write(weights(model).encode())
        file.truncate(17 << 20)
    mark("save")
    if epoch:
        os.remove(f"{out}/large-{epoch - 1}.bin")
    """,
    excludes="person",
)
habit(
    "writes",
    "empties_oldest_folder",
    7,
    setup='rotation = {"folders": []}',
    epoch="""
    os.makedirs(f"{out}/saves/{epoch}", exist_ok=True)
    Path(f"{out}/saves/{epoch}/weights.txt").write_text(weights(model))
    rotation["folders"].append(f"{out}/saves/{epoch}")
    if len(rotation["folders"]) > 1:
        for old in Path(rotation["folders"][0]).iterdir():
            old.unlink()
        os.rmdir(rotation["folders"].pop(0))
    """,
)
habit(
    "writes",
    "keeps_previous",
    7,
    epoch="""
    if os.path.exists(f"{out}/newer.txt"):
        os.replace(f"{out}/newer.txt", f"{out}/older.txt")
    mark("save")
    Path(out, "newer.txt").write_text(weights(model))
    """,
)
habit(
    "writes",
    "counts_in_file",
    5,
    setup='Path(out, "count.txt").write_text("0")',
    step='Path(out, "count.txt").write_text(str(int(Path(out, "count.txt").read_text()) + 1))',
)
BEST = {
    "tags": "best",
    "excludes": "best",
    "setup": 'best = {"error": math.inf}\nbest_path = <best_path>',
    "epoch": """
    error = abs(epoch - 1) + score(model) / 100
    if error < best["error"]:
        best["error"] = error
        torch.save(model.state_dict(), best_path)
    """,
    "after": """
    Path(out, "final.txt").write_text(weights(model))
    model.load_state_dict(torch.load(best_path))
    """,
}
habit(
    "writes",
    "shared_best",
    18,
    "GCNII, pytorch/examples",
    **BEST,
    values={"best_path": '"best.pt"'},
)
habit("writes", "own_best", 12, "PatchTST, dgcnn", **BEST, values={"best_path": 'f"{out}/best.pt"'})
habit(
    "writes",
    "best_by_uuid",
    7,
    "GCNII",
    **BEST,
    values={"best_path": 'f"{out}/best-{uuid.uuid4().hex}.pt"'},
    compare={"*/best-*.pt": Compare(tensors)},
)

habit(
    "after",
    "appends_result",
    20,
    "PatchTST, LM-BFF",
    finish="""
    with open("results.txt", "a") as file:
        print(seed, score(model), file=file)
    mark("after")
    """,
    compare={"results.txt": Compare(may_repeat=True)},
)
habit(
    "after",
    "predicts",
    15,
    "PatchTST",
    after="""
    np.save(f"{out}/predictions.npy", model(torch.randn(4, 4)).detach().numpy())
    mark("after")
    """,
)
habit(
    "after",
    "removes_best",
    15,
    "MatDeepLearn, pyGAT",
    needs="best",
    finish='os.remove(best_path)\nmark("after")',
)
habit(
    "after",
    "paid_answers",
    8,
    finish="""
    answers = Path("answers.jsonl")
    known = answers.read_text() if answers.exists() else ""
    for sample in range(5):
        digest = hashlib.sha256(f"{seed} {sample}".encode()).hexdigest()
        if digest not in known:
            with open(answers, "a") as file:
                print(json.dumps({"request": digest, "answer": os.urandom(6).hex()}), file=file)
        mark("after")
    """,
    compare={"answers.jsonl": Compare(matches(rb"\w{64}"), may_repeat=True, is_precious=True)},
)
habit(
    "writes",
    "maps_its_buffer",
    6,
    "sheeprl",
    needs="epochs",
    epoch_start="""
    Path(out, "buffer").touch()
    buffer = np.memmap(f"{out}/buffer", dtype="float64", shape=8)
    buffer[epoch % 8] = score(model)
    del buffer
    """,
)
habit(
    "writes",
    "maps_a_buffer_in_each_epoch",
    3,
    "sheeprl",
    needs="epochs",
    # Only the training creates these files, so the backup of a restart begins with hard links.
    epoch_start="""
    Path(out, f"buffer-{epoch}").touch()
    rollout = np.memmap(f"{out}/buffer-{epoch}", dtype="float64", shape=8)
    rollout[:] = score(model)
    del rollout
    """,
)
habit(
    "writes",
    "tensorboard_on_all_ranks",
    2,
    needs="epochs",
    imports="""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
    from torch.utils.tensorboard import SummaryWriter
    """,
    # Each start adds event files. The oracle passes over `runs`, and compares their summary.
    model='board = SummaryWriter(f"runs/board-{seed}")',
    batch="""
    time.sleep(0.05 * rank)
    board.add_scalar("rank", rank, step)
    board.flush()
    """,
    after="""
    events = EventAccumulator(board.log_dir, purge_orphaned_data=False).Reload().Scalars("rank")
    Path(out, "points.txt").write_text(str(sorted((one.step, one.value) for one in events)))
    """,
)
