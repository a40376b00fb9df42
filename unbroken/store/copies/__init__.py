"""Keep a copy of a run at a second location, and restore or repair the run from that copy.

A *run* is a folder of checkpoints. A checkpoint consists of *packs*, which hold the tensors' bytes,
and *manifests*, which index the packs. It exists once the run's *log* has a *commit* entry for it.
Each start of the job adds a numbered *generation* to the log, and writes a *journal* of its steps.
A newer generation *fences* the older ones: their writers get the error `Fenced`. A *milestone* is a
checkpoint that is kept for good. A *lineage* is a run's main history, or one of its branches.

For example, a job trains in `runs/gpt` with `copy_to="s3://bucket/gpt"`:

1. The job commits step 100. In the background, `copy_writer` takes the copy's lease (`ownership`),
   and sees from the two logs that step 100 is due.
2. `copying` uploads the packs, the manifests, the journal and the launch record (`launch_files`).
   The commit comes last, so the bucket always holds a valid run. Older checkpoints are then deleted
   there, except for milestones.
3. Step 1000 is a milestone. `archiver` reads it back from the bucket, and lists it in the folder
   (`archived`). The folder may now delete its own files of that step.
4. The cluster is lost, and the same command starts elsewhere in an empty folder. `fetch` checks
   that the old writer has ended, and downloads the newest checkpoint. After its first step, the new
   folder becomes the copy's writer.

    copying        copies one checkpoint in either direction, and deletes old ones from a copy
    copy_writer    keeps a job's copy up to date
    ownership      decides which folder may write a copy
    identity       checks that a URL leads to the run's archive, and not to the folder itself
    launch_files   copies the record of the job's seeds and names
    fetch          restores from the copy when a job starts
    repair         replaces damaged files from a copy (`unbroken repair`)
    archiver       verifies milestones in the copy, so that the folder can drop them
    archived       finds the milestones that only a copy has
    missing_milestones   finds those that neither place has (`unbroken verify`)
    transfer       brings those milestones to a copy at a new URL
    replica        copies a run from outside its job (`unbroken replicate`)
    failover       makes a copy the primary site (`unbroken failover`)

Labels such as I6 refer to the invariants in docs/architecture.md.
"""
