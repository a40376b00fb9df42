"""Size limits and timeouts, each with its reason."""

from __future__ import annotations

LEAF_BYTES = 1 << 20
"""Size of a Merkle leaf: small enough to locate corruption, and large enough that hashes are 0.003
% of the data.
"""

CHUNK_BYTES = 4 << 20
"""Unit of storage and of deduplication.

A whole number of leaves; 100 B of metadata per chunk stays far below 0.1 %.
"""

PACK_BYTES = 256 << 20
"""A pack (a file of chunks) is closed at this size. It costs one fsync, and bounds the loss from
one corrupt file.
"""

MAX_CHAIN = 64
"""Longest delta chain accepted when reading. Written chains are much shorter."""

SMALL_PIECE_BYTES = 64 << 10
"""Pieces up to this size share a chunk, so that hundreds of scalars do not become hundreds of
chunks.
"""

MAX_JSON_BYTES = 256 << 20
"""A manifest, log entry or run.json larger than this is refused before it is read."""

MAX_PIECES = 1 << 20
"""Pieces in one manifest. Bounds the allocation that a corrupt header can cause."""

MAX_POINTER_CHARS = 4096
"""Length of one JSON pointer, and of a path inside the run folder."""

MAX_COUNT = 10**17
"""Largest counter value: its successor must fit 18 digits in a file name and 64 bits in
a header.
"""

MAX_DEPTH = 64
"""Nesting depth of containers in a state."""

MAX_MESSAGE_BYTES = 128 << 10
"""One message between trainer and agent.

Bulk data never travels there, only descriptors and numbers.
"""

MAX_NODES = 1 << 14
MAX_RANKS = 1 << 17
"""The largest job. One coordinator and one leader serve all nodes, and one store all ranks."""

MAX_JOURNAL_LINE_BYTES = 1 << 20
"""One journal line; 131,072 ranks' clock is run-length encoded well below it."""

LOG_SUMMARY_EVERY = 256
"""Log entries between summaries. Opening a log costs one LIST and at most this many reads."""

KEEP_NEWEST = 3
"""Checkpoints kept besides milestones."""

NUM_SLOTS = 2
"""Memory slots per rank. One is written while the other stays READY (I4)."""

MAX_SLOTS = 3
"""If the host has room, a third slot lets memory snapshots go on during a write or a peer copy."""

MILESTONE_WAIT_S = 30.0
"""How long a rank with no free slot keeps a milestone's slot while the agent does not respond."""

SLOT_WAIT_S = 1.0
"""An automatic snapshot waits this long for a slot that the agent is just letting go, then it is
skipped and that is reported.
"""

GRACE_S = 25.0
"""The time for a stop. Slurm and Kubernetes kill everything 30 s after their signal, and by then
the agent must have written what the workers left in memory.
"""

RESCUE_S = 60.0
"""The longest that a rescue delays a restart.

One rank copies a node's 100 GB of replicated state from its device in about 30 s.
"""

CATCH_UP_S = 5.0
"""A rescue waits this long for a rank that is still logging or evaluating before the boundary."""

FORWARD_WAIT_S = 1.0
"""A rescue waits this long for a rank's loss of the interrupted step, which verifies the resume."""

TRAILING_WAIT_S = 2.0
"""A rescue waits this long for a snapshot that is being copied in the background, before it makes
its own copy.
"""

RESCUE_ANSWER_S = 10.0
"""In a rescue, a rank that has not checked its state within this time counts as absent.

It may be stopped, or hold the GIL.
"""

WARD_SILENT_S = 2.0
"""After a failure, a node stands in for another one whose agent is silent for this long."""

LEAVE_WAIT_S = 10.0
"""The longest wait for a slot, for a periodic snapshot or when a single-process run leaves its loop
early. Without that snapshot, finished steps would be recomputed.
"""

CONNECT_TIMEOUT_S = 20.0
"""A trainer waits this long for a new agent to answer; a cold start of the agent takes 0.3 s."""

REPLY_TIMEOUT_S = 120.0
"""The timeout for one answer of the agent, unless the request waits for a snapshot's write."""

TASK_NEWS_S = 5.0
"""Interval between progress reports while a checkpoint is restored from a copy."""

TASK_TIMEOUT_S = 6 * 3600.0
"""Timeout for restoring from a copy: enough for several TB over a slow link."""

COPY_TIMEOUT_S = 1800.0
"""How long the agent keeps copying the newest checkpoint after the last trainer exits."""

REMOVAL_WAIT_S = 10.0
"""At the end of a run, wait this long for the files of withdrawn checkpoints to be deleted."""

COPY_WAIT_S = 120.0
"""How long a finished run waits for its last copy, since the host may be removed next."""

PING_S = 30.0
"""Interval between liveness checks while waiting for the agent."""

WAIT_NEWS_S = 5.0
"""After this long, report what is being waited for and the timeout."""

PERSIST_TIMEOUT_S = 1800.0
"""Closing a run waits this long for its last snapshot to become durable."""

LINGER_S = 2.0
"""The agent ends this long after its last client has gone and its slots are durable."""

EXIT_TIMEOUT_S = 30.0
"""A rank that ends without close() waits this long for the others' last snapshots.

Its agent waits as long for their write to begin.
"""

COLLECTIVE_TIMEOUT_S = 600.0
"""A collective fails after this long without progress, or after the job's own longer timeout.

It is generous because rank 0 may evaluate while the others wait.
"""

MAX_JOB_TIMEOUT_S = 86400.0
"""A longer timeout of a process group counts as this. LLaMA-Factory's recipes set over 5 years."""

MAX_ATTEMPTS = 3
"""In-place attempts at a step before the processes are restarted."""

MAX_UNITS = 1 << 20
"""Units of a step. Every rank receives 65 bytes for each."""

MAX_THREADS = 1024
"""Intra-op threads per rank. OpenMP aborts the process if it cannot start all requested threads."""

MAX_GLOBAL_BATCH = 1 << 24
"""Samples per step. Their ids take 128 MB."""

MAX_SKIPPED = 1 << 24
"""Samples of one dataset that a run may skip.

The list and its positions take 128 MB each. For more, use a subset.
"""

MAX_DATASETS = 256
"""Data sets in one mixture: the run's metadata lists them all, and must fit one message."""

MAX_SHARES = 1 << 30
"""Sum of a mixture's integer weights. Its product with the batch size must fit in int64."""

MAX_WEIGHT = 1 << 32
"""Weight of one unit, in tokens."""

MAX_EPOCHS_PER_STEP = 1024
"""Epochs that one step may span.

Each costs a permutation, so corrupt metadata could otherwise cause an endless loop.
"""

MAX_DESCRIPTION_CHARS = 4000
"""Length of an error description, which must fit messages and journal lines."""

VERDICT_TIMEOUT_S = 30.0
"""Ranks that have not voted on a failed step within this time are hung or have applied it."""

REPLACE_WAIT_S = 5.0
"""How long surviving ranks wait for the launcher's decision.

It notices a death within milliseconds, or a new leader within a second.
"""

STAY_S = 30.0
"""How long survivors have to notice that a rank was replaced. One busy rank delays all."""

HEARTBEAT_S = 1.0
"""The agent looks at every rank this often, and four times within a shorter `hang_timeout`."""

HANG_FLOOR_S = 30.0
"""Minimum automatic hang timeout: garbage collection, a cold file or compiling a new shape takes
seconds.
"""

HANG_FACTOR = 5.0
"""The automatic hang timeout is this multiple of the median plus the spread of recent
step times.
"""

HANG_PATIENCE = 4.0
"""Timeout multiplier for a step that was reported as hung.

A slow step then passes, and a real hang stops the job.
"""

MIN_STEP_TIMES = 5
"""Steps to time before their median is used."""

FIRST_STEPS = 2
"""Warm-up steps after each start, which compile, allocate and fill caches."""

STEP_TIMEOUT_S = 3600.0
"""Timeout without timing history: first steps, code after `run.step()`, saves, and all ranks in one
collective.
"""

IDLE_FLOOR_S = 90.0
"""The least time for which all ranks may be idle outside a step: in a restart, an evaluation, a
save or an exit.
"""

EVAL_TIMEOUT_S = 86400.0
"""Timeout of one `with run.eval()` block, whose length is unknown."""

MIN_HANG_TIMEOUT_S = 1.0
"""The smallest `hang_timeout`.

A lower one would report ordinary steps on a busy machine as hangs.
"""

LOOK_GAP = 2.0
"""A gap between watchdog checks counts as at most this many intervals, because the agent or host
was suspended.
"""

DUMP_WAIT_S = 0.3
"""Ranks get this long to write their stacks; a signal handler needs milliseconds."""

END_WAIT_S = 2.0
"""Ranks get this long to end with HANG_EXIT_CODE after an alarm, then they are killed."""

PULSE_BYTES = 256 << 10
"""Size of a rank's heartbeat page: 4 KiB of counters, then stack dumps of the rank and its loader
workers, about 5 KiB each.
"""

MAX_HANG_FILES = 16
"""Stack dumps to keep in a run folder. The oldest are deleted first."""

MAX_METRIC_NAME_CHARS = 200
"""Length of a metric name. MLflow allows 250, including any prefix."""

MAX_METRIC_TEXT_CHARS = 1000
"""Length of a string metric: a word or a line, not a model output."""

MAX_METRICS_BYTES = 64 << 10
"""Size of one step's metrics, which must fit one message: about 1,000 numbers with 20-character
names.
"""

MAX_ONCE_KEY_CHARS = 200
"""Length of a `run.once` key."""

MAX_ONCE_KEYS = 4096
"""Keys of `run.once`.

Every checkpoint stores them, so a key per step would grow it without bound.
"""

LOG_CLOSE_S = 15.0
"""How long closing a run waits for its metric sinks.

It must be shorter than the launcher's grace period.
"""
MAX_SETTINGS_KEY_DOTS = 16
"""Dots in one key of unbroken.toml.

The memory that `tomllib` needs is quadratic in their number.
"""

MAX_SETTINGS_BYTES = 1 << 20
"""Largest accepted unbroken.toml."""

MAX_REASON_CHARS = 300
"""Length of the reason for a skipped or failed step, which is stored in its journal line."""

MAX_SKIPPED_WINDOWS = 16
"""Skipped step ranges kept in the state. Those before the newest checkpoints are not needed."""

MAX_DOUBT_STEPS = 128
MAX_CHECKS_BACK = 4
"""Limits of the option `verify` outside `Run`: the steps that it may take to explain a mismatch,
and the earlier checks that its rollback may go back over.
"""

MAX_RANKS_READ = 64
"""A rank reads its own entries in the launch record and those of this many others, so that a start
does not grow with the world size.
"""
