"""Programs whose work outlives its step, and set-ups that hold a lock which is only a path."""

from tests.generator.catalogue import habit

# The waits stand for slow storage. The program joins its saves before it ends.
SLOW_SAVE = """
def save_slowly(state, path):
    time.sleep(0.05)
    torch.save(state, path)
"""
ALONE = {"needs": "epochs", "excludes": "ranks person slow_save", "tags": "slow_save"}

habit(
    "writes",
    "saves_in_thread",
    3,
    **ALONE,
    imports="import threading",
    top=SLOW_SAVE,
    epoch="""
    threading.Thread(
        target=save_slowly,
        args=(copy.deepcopy(model.state_dict()), f"{out}/thread-{epoch}.pt"),
        name="saver",
    ).start()
    """,
    after='[one.join() for one in threading.enumerate() if one.name == "saver"]',
)
habit(
    "writes",
    "saves_in_pool",
    3,
    **ALONE,
    imports="from concurrent.futures import ThreadPoolExecutor",
    top=SLOW_SAVE,
    setup="pool = ThreadPoolExecutor(1)",
    epoch='pool.submit(save_slowly, copy.deepcopy(model.state_dict()), f"{out}/pool-{epoch}.pt")',
    after="pool.shutdown()",
)
habit(
    "writes",
    "copies_in_child",
    3,
    needs="epochs",
    excludes="ranks person",
    epoch="""
    if epoch == 1:
        torch.save(model.state_dict(), f"{out}/first.pt")
        subprocess.Popen(f"sleep 0.05; cp {out}/first.pt {out}/copy.pt", shell=True)
    """,
    after="""
    for _ in range(100):
        if os.path.exists(f"{out}/copy.pt"):
            break
        time.sleep(0.05)
    """,
)
habit(
    "writes",
    "monitor_thread",
    3,
    imports="import threading",
    step="""
    if step == 2:
        threading.Thread(target=threading.Event().wait, daemon=True).start()
    """,
)

LOCKED = {"excludes": "person", "values": {"writes_in_set_up": True}}
habit(
    "setup",
    "builds_under_baton",
    3,
    **LOCKED,
    imports="from torch.utils.file_baton import FileBaton",
    setup="""
    baton = FileBaton(f"building-{seed}")
    if baton.try_acquire():
        mark("write")
        baton.release()
    else:
        baton.wait()
    """,
)
habit(
    "setup",
    "builds_under_folder_lock",
    3,
    **LOCKED,
    setup="""
    while os.path.exists(f"cache-{seed}.lock"):
        time.sleep(0.05)
    os.mkdir(f"cache-{seed}.lock")
    mark("write")
    os.rmdir(f"cache-{seed}.lock")
    """,
)
