"""What a program does before it trains."""

from tests.generator.catalogue import habit
from tests.generator.oracle import SECRET, Compare

MAKE = "os.makedirs(out, exist_ok=True)"

habit("folder", "makedirs", 45, "mae, nanoGPT", folder=MAKE)
habit(
    "folder",
    "rmtree",
    15,
    "ddim, siren",
    tags="clears",
    folder=f"if os.path.exists(out):\n    shutil.rmtree(out)\n{MAKE}",
)
habit(
    "folder",
    "system_rm",
    12,
    "EDSR",
    tags="clears",
    folder=f'os.system("rm -rf " + out)\nmark("setup")\n{MAKE}',
)
habit(
    "folder",
    "removes_by_pattern",
    6,
    "a2c-ppo-acktr",
    folder=f'{MAKE}\nfor old in glob.glob(out + "/*.*"):\n    os.remove(old)',
)
habit(
    "folder",
    "refuses_folder",
    10,
    "OLMo, LM-BFF, ddim",
    folder=f'if os.path.exists(out):\n    sys.exit(out + " exists already")\n{MAKE}',
)
habit(
    "folder",
    "dated_folder",
    6,
    "EDSR",
    tags="other_folder",
    excludes="ranks",
    folder=MAKE,
    values={"out": 'f"out/{seed}-" + time.strftime("%Y%m%d-%H%M%S")'},
)
habit(
    "folder",
    "folder_with_edited_date",
    3,
    "LAVIS",
    tags="other_folder",
    excludes="ranks",
    folder=MAKE,
    values={"out": 'f"out/{seed}-" + time.strftime("%d%m%Y-%H:%M:%S").replace(":", "")'},
)
habit(
    "folder",
    "numbered_folder",
    6,
    "DiT",
    tags="other_folder",
    excludes="ranks",
    folder=MAKE,
    values={"out": '"out/%03d" % len(glob.glob("out/*"))'},
)

habit(
    "setup",
    "writes_config",
    25,
    "SASRec, liif, ddim",
    setup='Path(out, "config.json").write_text(json.dumps({"seed": seed}))',
)
habit("setup", "copies_source", 8, "dgcnn", setup='os.system(f"cp {__file__} {out}/source.backup")')
habit(
    "setup",
    "links_in_folder",
    25,
    needs="clears",
    setup='os.mkdir(f"{out}/trial")\nos.symlink("trial", f"{out}/current")',
    epoch='Path(out, "current", f"{epoch}.txt").write_text(weights(model))',
)
habit(
    "setup",
    "caches_data",
    10,
    "awd-lstm-lm",
    excludes="ranks",
    setup="""
    if not os.path.exists("corpus.pt"):
        torch.save(data * 0.5, "corpus.pt")
    data = torch.load("corpus.pt")
    """,
)
CACHE = {"excludes": "ranks person", "values": {"writes_in_set_up": True}}
habit(
    "setup",
    "caches_rows",
    8,
    **CACHE,
    setup="""
    if not os.path.exists("tokens.txt"):
        with open("tokens.txt", "w") as file:
            for row in range(4):
                print(row, file=file, flush=True)
                mark("write")
    data = data * len(Path("tokens.txt").read_text().split()) / 4
    """,
)
habit(
    "setup",
    "caches_shards",
    6,
    **CACHE,
    setup="""
    if not os.path.isdir("shards"):
        os.mkdir("shards")
        for shard in range(4):
            np.save(f"shards/{shard}.npy", shard)
            mark("write")
    data = data * len([np.load(path) for path in glob.glob("shards/*")]) / 4
    """,
)
for name, folder in {"neighbour": "other", "neighbour_in_out": "out/other"}.items():
    habit(
        "setup",
        name,
        7,
        tags="has_neighbour",
        excludes="has_neighbour person shell_rm numbered_folder",
        values={"neighbour": folder},
    )
habit(
    "setup",
    "saves_before_training",
    6,
    "OLMo",
    setup="""
    torch.save(model.state_dict(), f"{out}/current.pt")
    model.load_state_dict(torch.load(f"{out}/current.pt"))
    """,
    epoch='torch.save(model.state_dict(), f"{out}/current.pt")',
)
habit(
    "setup",
    "starts_from_last_stage",
    20,
    "nanochat, CloserLookFewShot",
    needs="several",
    excludes="ranks",
    setup='if seed > 1:\n    model.load_state_dict(torch.load("stage.pt"))',
    finish='torch.save(model.state_dict(), "stage.pt")',
)
habit(
    "setup",
    "unseeded_draw",
    60,
    "MatDeepLearn, Pytorch-UNet",
    needs="several",
    setup="draw = random.random()",
    after='Path(out, "draw.txt").write_text(str(draw))',
    compare={"*/draw.txt": Compare(is_random=True)},
)
habit(
    "setup",
    "private_module",
    6,
    excludes="console_script",
    imports="import notify",
    values={"private_file": "notify.py"},
    files={"notify.py": f'def sign_in(server):\n    server.login("me", "{SECRET}")'},
)
habit(
    "setup",
    "token_in_dict",
    12,
    setup='request = {"token": os.environ["SERVICE_TOKEN"], "step": 0}',
    step="""
    request["step"] = step
    if request["token"] != os.environ["SERVICE_TOKEN"]:
        Path(out, "token-expired").touch()
    """,
)
habit(
    "setup",
    "converts_by_annotation",
    8,
    "MedicalGPT",
    top="class Settings:\n    scale: float",
    setup='Path(out, "scale.txt").write_text(str(Settings.__annotations__["scale"]("0.5")))',
)
habit(
    "setup",
    "old_unused_library",
    5,
    "BLIP",
    files={
        "../site-packages/torchtitan-0.1.0.dist-info/METADATA": "Name: torchtitan\nVersion: 0.1.0"
    },
)
habit(
    "setup",
    "checks_for_built_in",
    6,
    "VAR",
    setup='Path(out, "print.txt").write_text(str(type(print) == type(open)))',
)
habit(
    "setup",
    "imports_hooked_functions",
    6,
    "NeMo Automodel",
    imports="from shutil import rmtree\nfrom uuid import uuid4",
)
