"""One node's launcher: it watches its workers, and starts and stops them.

Start reading at `loop.py`. The modules of this package share these terms:

- `meeting` is the connection to the leader (`leader/meeting.py`), not a meeting of ranks. The
  launcher *publishes* its `NodeState` (`node`) there, and hears the leader's `JobState` (`job`).
- The *members* are the nodes that have ranks. `local` is a worker's local rank.
- A round's *store* is the `TCPStore` at which its workers form their process group.
- The job's *views* show its status to a person, as the dashboard does.
- An *inner launcher* has taken torchrun's place inside an attached command. The launcher that runs
  that command is its *supervisor*.
"""
