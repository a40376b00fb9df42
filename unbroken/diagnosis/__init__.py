"""Name the cause of a hang or a failure.

Verdicts are pure functions of the ranks' evidence, and nothing here imports torch.

For a hang, start at `agent/watchdog.py`. No stack is sampled while training makes progress.

1. Each rank marks its phase in a shared page. When none of a node's ranks has made a mark for a
   third of the limit, the agent asks for samples.
2. A thread in each worker answers with the stack and the latest collectives.
   `diagnosis/evidence.py` turns two samples and the use of the CPU into a state: waiting, working
   or stuck. The node sends these to the coordinator whenever they change.
3. `diagnosis/hangs.py` names the cause from the evidence of all ranks, and the coordinator
   publishes it for `status`. `agent/hang.py` decides when it is a hang.
4. The node of the named rank dumps its stacks, journals the alarm and ends its workers. The
   launcher's `root_cause.py` takes the verdict over.

A sample also has the exception that is ending its rank (`handlers.py`), and the launcher then
reports that error in place of the hang.

Outside the loop no agent watches. Workers report their stage and stack to the launcher
(`worker/stages.py`), `cluster/launcher/idle_workers.py` publishes whether they are idle, and
`cluster/leader/standstills.py` times the whole job.
"""
