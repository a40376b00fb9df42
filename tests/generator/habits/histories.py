"""What happens to a job, and unbroken's settings. Slurm is simulated by its variables."""

from tests.generator.catalogue import habit

SLURM = {"SLURM_JOB_ID": "7"}
HELD = {"UNBROKEN_HANG_TIMEOUT": "600s"}
"""The test holds the job in a step, which on a busy machine would look like a hang."""

habit("history", "kill", 36, values={"faults": ["kill"]})
habit("history", "no_fault", 12, tags="healthy")
habit("history", "kill_twice", 10, values={"faults": ["kill", "kill"]})
habit("history", "relaunch", 12, values={"faults": ["stop"]})
habit("history", "relaunch_and_kill", 3, values={"faults": ["stop", "kill"]})
habit("history", "requeue", 8, env=SLURM, values={"faults": ["stop"]})
habit("history", "requeue_after_kill", 8, env=SLURM, values={"faults": ["kill_all"]})
habit("history", "second_launch", 5, tags="healthy", env=HELD, values={"faults": ["second_launch"]})
for name, faults in {"standby": ["standby"], "standby_and_kill": ["standby", "kill"]}.items():
    # Other commands get no hot standbys, or only in their first training.
    habit(
        "history",
        name,
        7,
        needs="direct",
        env=HELD,
        excludes="several spawned",
        values={"faults": faults, "flags": "--standby hot"},
    )
habit(
    "history",
    "evaluation_out_of_memory",
    2,
    excludes="catches_errors",  # such a script ends by itself, and the plain one gets no error
    imports="from progress import is_due",
    epoch="""
    if epoch == 1 and is_due():
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 12.00 GiB")
    """,
)
habit(
    "history",
    "rank_leaves_out_a_batch",
    8,
    needs="ranks epochs",
    excludes="own_order stage_counts_epochs",  # a loader without a length
    imports="from progress import is_due",
    batch="""
    if (rank, step) == (1, 5) and is_due():
        continue  # as after catching "out of memory"
    """,
    shuffle="torch.distributed.all_reduce(torch.zeros(1))",
)
habit(
    "history",
    "error_behind_finally",
    3,
    "torchtitan",
    needs="ranks own_loop",
    excludes="catches_errors",
    imports="from progress import is_due",
    batch="""
    if (rank, step) == (1, 5) and is_due():
        try:
            raise KeyError("a label that is missing once")
        finally:
            torch.distributed.barrier()  # the other ranks wait in their backward pass
    """,
)

habit("settings", "defaults", 55)
habit("settings", "snapshot_every_3", 25, env={"UNBROKEN_SNAPSHOT_EVERY": "3 steps"})
habit("settings", "checkpoint_every_5", 20, env={"UNBROKEN_LOSE_AT_MOST": "5 steps"})
