"""What runs inside the script's process. Start reading at `script.py`.

These terms are used throughout:

- The *command* is what follows `--` in `unbroken run --attach`. The *plain command* is the same
  without unbroken. A *program* is one Python script or module that it runs.
- The *supervisor* is the outer `unbroken run`, which runs the command. Another launcher of ours may
  run inside the command, in torchrun's place.
- The *attachment* holds the options of `--attach`. Processes inherit it in an environment variable.
- A *launch* is one `unbroken run`: the first *start* of its workers, and all automatic restarts.
- A *training* is one call of a trainer, or one training loop. A command may run several.
- The *set-up* is the code that runs before a training. Each restart runs it again.
- A hot standby is *promoted* when it becomes a worker. A variable that it has looked up in
  `os.environ` *ties* it: it can then only become a rank with the same value.
- A *placeholder* is the process that a shell waits for while its program restarts.
"""
