"""Keep the files of an attached job right when its code runs a second time.

Take this script, which is killed in step 95 and has a snapshot of step 90:

    shutil.rmtree("out", ignore_errors=True)
    os.mkdir("out")
    log = open("out/train.log", "w")
    for step in range(1, 101):
        ...
        print(step, loss, file=log)
        if step % 46 == 0:
            torch.save(model.state_dict(), f"out/step-{step}.pt")

1. At the first start, `hooks.py` sees each of these calls. `outputs.py` adds the paths to the
   *launch record*, a list that outlives the process. Each snapshot stores the log's length.
2. The restart runs the script from its first line. Before that, the launcher backs up the job's
   files (`keeper.py`), in case that a shell or native code destroys them.
3. The restart is now in the phase `REPEATED_SET_UP` (`phase.py`). By the table in `decide.py`,
   `rmtree` only hides `out` (`view.py`), `mkdir` succeeds, and the log stays (`writes.py`).
4. The run is restored. The launcher compares the files with its backup (`comparison.py`). The log
   is cut back to step 90 (`logs.py`), and `step-92.pt` is moved aside (`undo.py`).
5. Steps 91 to 95 run again, and find the files as their first attempt did.

Where a restart cannot be made right, the job stops and names the file. No restart may lose a byte
that the uninterrupted command would have kept (invariant I27 in `docs/architecture.md`).

An *attached* job is an unchanged command under `unbroken run --attach`. That `unbroken run` process
is the *launcher*, and the *workers* run the script. A *launch* is one such command, given by a
person. A *start* is one execution of the script from its first line, so a launch with two restarts
has three starts. A *training* is one training loop, and its *run* is the folder with its saved
state. The run is *opened* when the script reaches that loop.

The *set-up* is the code before a training. The *lost steps* are those after the restored snapshot.
An *output* is a path that the job has written, and a *result* is an output of a training or of
later code. A *section* counts where the program is: 0 before its first training, 1 in it, 2 after
it, and so on. A *hot standby* is a process that runs the set-up ahead of time, and is *promoted* to
a worker after a failure.

*Repeated code* is all that a restart or a standby runs before the interrupted training goes on: the
set-up, and any finished training with the code after it. That stretch is also called the *replay*.
It does not include the lost steps, which come after it.

In a worker:

    current          installs the rest, and is the entry for other packages
    process          `JobFiles`, which holds the parts below and follows the run
    hooks            the replacements of `open`, `os.rename` and the like
    code_hooks       the job's own modules, as they were at the first start
    writes, view     what happens before a change, and what a read sees
    outputs          the recorded outputs, and which of them are hidden
    logs, tallies    text logs, and who has written which of their bytes
    undo             takes back the changes of the lost steps
    repeats          lets repeated code remove or create a path once more
    recreated        removes again what a repeated set-up has written, and a step had removed
    unfinished       takes back a write that a failure has interrupted
    unseen           what repeated code changes through a child process or SQLite
    killed_attempt   lets a preparation that was killed run again
    background       saves that outlive their step
    temporary        repeats the names from `tempfile`, and keeps what the training writes there
    locks            lock files whose holder has died
    side_effects     makes a hot standby wait before it disturbs the job
    own_saves        notices the script's own checkpoints, so that the run takes one too
    own_checkpoints  guards the checkpoints of a loop that has no snapshots
    check            puts the files back after `unbroken check`
    system_calls     traces a command, and shows `check` each of its writes
    keeper_client    tells the launcher where the training is

In the launcher:

    keeper           backs the files up while code is repeated
    known_files      which files that covers
    comparison       repairs what the repeated code has changed

Shared:

    phase, decide    the phase of a process, and the rules for each phase (pure)
    classify         what a path's name suggests (pure)
    versions         folders with old versions of files
"""
