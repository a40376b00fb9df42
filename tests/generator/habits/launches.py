"""How the training is started, and what the shell or a driver does around it."""

from tests.generator.catalogue import habit
from tests.generator.formats import printed_rows
from tests.generator.oracle import Compare

habit("launch", "python", 58, "pytorch-cifar, Cutout")
habit("launch", "module", 10, "DomainBed, nanochat", values={"start": "python -u -m train"})
habit(
    "launch",
    "console_script",
    6,
    "BioGPT, lightweight-gan",
    values={"start": "fit", "script": "../site-packages/fitting/cli.py"},
    files={
        "../site-packages/fitting/__init__.py": "",
        "../bin/fit": "#!python\nimport sys\nfrom fitting.cli import main\nsys.exit(main())",
    },
)
habit(
    "launch",
    "nproc_1",
    15,
    "nanochat",
    tags="nproc",
    values={"attached": "--nproc-per-node 1 train.py <seeds> <options>"},
)
for ranks, weight in {2: 4.5, 3: 1}.items():
    torchrun = {"ranks": ranks, "start": "torchrun --standalone --nproc-per-node <ranks> train.py"}
    nproc = torchrun | {
        "attached": "--standalone --nproc-per-node <ranks> train.py <seeds> <options>"
    }
    habit("launch", f"torchrun_{ranks}", weight, "FastChat, nanoGPT", tags="ranks", values=torchrun)
    habit("launch", f"nproc_{ranks}", weight, "OLMo, DiT", tags="ranks nproc", values=nproc)

SHELL = """
<shell_start>
for seed in <seeds>; do
    <shell_before>
    <start> $seed <options> <redirect>
    <shell_after>
done
<shell_end>
"""
DRIVER = """
import os, subprocess

for seed in "<seeds>".split():
    <drive>
"""

habit("parent", "direct", 68, "mae, liif")
habit(
    "parent",
    "shell_script",
    14,
    "semseg, deepcluster, CenterNet",
    tags="shell",
    excludes="nproc",
    files={"job.sh": SHELL},
    values={"command": "bash job.sh"},
)
habit(
    "parent",
    "shell_sweep",
    13,
    "PatchTST, TD3, GCNII, CoOp",
    tags="shell several",
    excludes="nproc",
    files={"job.sh": SHELL},
    values={"command": "bash job.sh", "seeds": "1 2"},
)
habit(
    "parent",
    "background",
    4,
    tags="shell",
    excludes="nproc person",
    files={"job.sh": SHELL.replace("for seed", "(for seed").replace("done", "done) &")},
    values={"command": "bash job.sh"},
)
SIDE_BY_SIDE = SHELL.replace("; do\n", "; do (\n").replace("done", ") & done\nwait")
PARALLEL = {
    "tags": "shell several parallel",
    # With these, the plain command's result depends on which training is faster.
    "excludes": """
    ranks nproc person appended tee_a shell_evaluates numbered_folder caches_data caches_rows
    caches_shards starts_from_last_stage shared_table shared_best appends_result paid_answers
    """,
    "values": {"command": "bash job.sh", "seeds": "1 2"},
}
habit("parent", "parallel", 4, **PARALLEL, files={"job.sh": SIDE_BY_SIDE})
habit(
    "parent",
    "parallel_by_variable",
    1,
    **PARALLEL,
    files={"job.sh": SIDE_BY_SIDE.replace("<start> $seed", "MEMBER=$seed <start>")},
    top='sys.argv.insert(1, os.environ["MEMBER"])',
)
DRIVEN = {
    "tags": "several",
    "excludes": "nproc",
    "files": {"sweep.py": DRIVER},
    "values": {"command": "python sweep.py", "seeds": "1 2"},
}
habit(
    "parent",
    "driver",
    2.5,
    "DomainBed",
    **DRIVEN,
    drive="""
    subprocess.run([*"<start>".split(), seed, *"<options>".split()], check=True)
    with open("finished.txt", "a") as file:
        print(seed, file=file)
    """,
    compare={"finished.txt": Compare(may_repeat=True)},
)
habit(
    "parent",
    "driver_skips_done",
    2.5,
    "DomainBed",
    **DRIVEN,
    drive="""
    if not os.path.exists(f"out/{seed}/done"):
        subprocess.call(f"<start> {seed}", shell=True)
    """,
    finish='Path(out, "done").write_text("done")',
)

FUNCTIONS = """
def train(seed):
    <training>
    return score(model)

def main():
    seed = int(sys.argv[1])
    <main>
    <leave>

if __name__ == "__main__":
    main()
"""
habit("layout", "function", 50, "fast_adversarial, dgcnn", layout=FUNCTIONS, main="train(seed)")
habit(
    "layout",
    "top_level",
    20,
    "nanoGPT, pyGAT",
    excludes="console_script",
    layout="seed = int(sys.argv[1])\n<training>\n<leave>",
)
habit(
    "layout",
    "catches_errors",
    12,
    "ddim",
    excludes="ranks",
    layout=FUNCTIONS,
    main="""
    try:
        train(seed)
    except Exception as error:
        Path(f"failed-{seed}.txt").write_text(repr(error))
    """,
)
habit(
    "layout",
    "folds",
    18,
    "GCNII, MatDeepLearn",
    tags="several other_folder",
    excludes="several",
    layout=FUNCTIONS,
    main="""
    scores = []
    for fold in range(3):
        scores.append(train(seed + fold))
    if os.environ.get("RANK", "0") == "0":
        Path("scores.txt").write_text(str(scores))
    """,
)
habit(
    "layout",
    "spawn_ranks",
    3,
    "moco, vits, semseg",
    tags="spawned ranks",
    needs="python direct own_loop",
    values={"ranks": 2},
    layout=FUNCTIONS,
    top="""
    def worker(rank, seed):
        os.environ.update(RANK=str(rank), WORLD_SIZE="2")
        train(seed)
        <leave>
    """,
    main="""
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=os.environ["FREE_PORT"])
    torch.multiprocessing.spawn(worker, args=(seed,), nprocs=2)
    """,
)
habit(
    "layout",
    "process_ranks",
    2,
    "PyTorch's distributed tutorial",
    tags="spawned ranks",
    needs="python direct own_loop",
    values={"ranks": 2},
    layout=FUNCTIONS,
    top="""
    def worker(rank, seed):
        if BATCHES * EPOCHS % 3:  # some programs join before they tell the rest of the script
            torch.distributed.init_process_group("gloo", rank=rank, world_size=2)
        os.environ.update(RANK=str(rank), WORLD_SIZE="2")
        train(seed)
        <leave>
    """,
    main="""
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=os.environ["FREE_PORT"])
    ranks = [torch.multiprocessing.Process(target=worker, args=(rank, seed)) for rank in range(2)]
    for one in ranks:
        one.start()
    for one in ranks:
        one.join()
    sys.exit(any(one.exitcode for one in ranks))
    """,
)
habit(
    "layout",
    "own_launcher",
    2,
    "Composer",
    tags="spawned ranks",
    needs="python own_loop",
    values={"ranks": 2},
    layout=FUNCTIONS,
    top="""
    import signal, subprocess, time

    def launch():
        meeting = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": os.environ["FREE_PORT"]}
        ranks = [
            subprocess.Popen(
                [sys.executable, *sys.argv],
                env=os.environ | meeting | {"RANK": str(rank), "WORLD_SIZE": "2"},
            )
            for rank in range(2)
        ]
        while not any(codes := [one.poll() for one in ranks]) and None in codes:
            time.sleep(0.005)  # it polls its ranks, as Composer's launcher does
        for one in ranks:
            one.terminate()
        for one in ranks:
            try:
                one.wait(2)
            except subprocess.TimeoutExpired:  # it waits for its peer in native code
                one.kill()
        sys.exit(max(code if code >= 0 else 128 - code for code in [one.wait() for one in ranks]))
    """,
    main="""
    if "RANK" not in os.environ:
        launch()
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    train(seed)
    """,
)
habit(
    "layout",
    "spawn_members",
    4,
    "MatDeepLearn",
    tags="spawned several",
    needs="python direct own_loop",
    layout=FUNCTIONS,
    top="def worker(rank, seed):\n    train(seed)",
    main="""
    for member in range(2):
        torch.multiprocessing.spawn(worker, args=(seed + member,), nprocs=1)
    """,
)
habit(
    "layout",
    "starts_its_second_rank",
    2,
    "solo-learn",
    tags="spawned ranks",
    needs="python own_loop",
    excludes="person",
    values={"ranks": 2},
    layout=FUNCTIONS,
    imports="import logging.config",
    top="""
    import atexit

    logging.config.dictConfig({"version": 1})  # it disables the existing loggers

    def start_second_rank():
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=os.environ["FREE_PORT"])
        os.environ.update(WORLD_SIZE="2", RANK="0", LOCAL_RANK="0")
        # As Lightning does under Hydra.
        command = [sys.executable, *sys.argv, "job.name=rank_1"]
        return subprocess.Popen(command, env=os.environ | {"RANK": "1", "LOCAL_RANK": "1"})
    """,
    main="""
    if "job.name=rank_1" not in sys.argv:
        atexit.register(start_second_rank().wait)
    train(seed)
    """,
    # The ranks part if only one of them finds the file.
    setup="os.makedirs(out + '/own', exist_ok=True)",
    build="data += len(glob.glob(out + '/own/*.ckpt'))",
    step="Path(out, 'own', 'last.ckpt').write_text('weights')",
)

PRINTS = {
    "needs": "shell",
    "step": 'print(f"row {seed} {step} {value};")',
    "compare": {"*.out": Compare(printed_rows, may_repeat=True)},
}
habit("redirect", "terminal", 4, "TD3, GCNII", **PRINTS)
habit("redirect", "to_file", 3, "PatchTST", **PRINTS, values={"redirect": "> $seed.out"})
habit("redirect", "appended", 1, **PRINTS, values={"redirect": ">> all.out 2>&1"})
habit("redirect", "tee", 2, "semseg", **PRINTS, values={"redirect": "2>&1 | tee $seed.out"})
habit("redirect", "tee_a", 1, "resnet_cifar10", **PRINTS, values={"redirect": "|& tee -a all.out"})

habit("shell", "set_e", 40, needs="shell", shell_start="set -eo pipefail")
habit("shell", "shell_rm", 20, "nanochat", needs="shell", shell_start="rm -rf out")
habit(
    "shell",
    "shell_skips_existing",
    8,
    "CoOp",
    needs="shell",
    excludes="parallel",
    shell_before="[ -d out/$seed ] && continue",
)
habit(
    "shell",
    "shell_mkdir_cp",
    30,
    "semseg, BioGPT",
    needs="shell",
    excludes="refuses_folder",
    shell_before="mkdir -p out/$seed\ncp job.sh out/$seed/",
)
habit(
    "shell",
    "shell_evaluates",
    25,
    "CenterNet, semseg",
    needs="shell",
    excludes="other_folder",
    shell_after="python test.py out/$seed/model.txt >> tests.txt",
    files={"test.py": "import sys, zlib\nprint(zlib.crc32(open(sys.argv[1], 'rb').read()))"},
    compare={"tests.txt": Compare(may_repeat=True)},
)
habit(
    "shell",
    "shell_mv",
    15,
    needs="shell",
    excludes="other_folder",
    shell_after="mv out/$seed/model.txt model-$seed.txt",
)
habit("shell", "shell_cleans_up", 40, "LM-BFF", needs="shell_mv", shell_after="rm -r out/$seed")
habit(
    "shell",
    "shell_archives",
    15,
    needs="shell",
    excludes="other_folder person shell_mv",
    shell_after="cat out/$seed/model.txt > result-$seed.txt\nrm -r out/$seed",
)
habit(
    "shell",
    "script_fails",
    25,
    needs="shell",
    excludes="person background",
    values={"exit_code": 1},
    shell_end="echo sent >> mails.txt\npython plot.py",
    files={"plot.py": 'raise ValueError("x and y must have the same length")'},
)
habit(
    "shell",
    "starts_server",
    15,
    needs="shell",
    excludes="person",
    shell_start="sleep 3000 > /dev/null 2>&1 &\ndisown",
)
habit(
    "shell",
    "preparation",
    25,
    needs="shell",
    excludes="person",
    values={"writes_in_set_up": True, "prepare": "python prepare.py"},
    shell_start="<prepare> || exit",
    build='data = data * len(Path("prepared.txt").read_text().split()) / 4',
    files={
        "prepare.py": """
        import os
        from progress import mark

        if not os.path.exists("prepared.txt"):
            with open("prepared.txt", "w") as file:
                for row in range(4):
                    print(row, file=file, flush=True)
                    mark("write")
        """
    },
)
habit(
    "shell",
    "shell_skips_prepared",
    50,
    needs="preparation",
    values={"prepare": "[ -e prepared.txt ] || python prepare.py"},
)
