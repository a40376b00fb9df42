"""Detect silent data corruption, name the faulty device, and roll back to the last verified step.

Silent data corruption is a wrong result that raises no error, such as a flipped bit. For example,
a job trains with DDP on three ranks. The ranks are *replicas*: they should hold equal weights. In
step 12, a bit flips in a weight on rank 1.

1. After step 12, each rank takes a *snapshot*, which is a copy of its state in host memory. The
   copying also yields a *fingerprint*, or hash, of each *piece*, which is a tensor or a rank's
   shard of a tensor.
2. `checksums` reduces a rank's fingerprints to one integer. The integers of equal replicas add up
   to zero (`digests`). The ranks add them up with the flags that they exchange in every step.
3. In step 13 the sum is not zero, so `monitor` has `replicas` compare the fingerprints. Ranks 0 and
   2 agree, and `verdicts` names rank 1.
4. `fault_history` counts a strike against rank 1's device, and tells the launcher.
5. `monitor` rolls back to the newest step at which the replicas agreed, here step 11. After three
   strikes without progress, the job exits so that the device can be replaced.

Two replicas have no majority. `replicas` then keeps some of the values that differ, and names the
rank once the replay has reached step 12 again.

A wrong gradient is averaged into all replicas alike, so that comparison cannot see it. The option
`verify` therefore computes a share of the steps twice. `training/own_loops/operator_check.py`
drives that for a script's own loop, and `training/run_loop/verification` for `unbroken.Run`.

    monitor         runs the comparison of replicas, and the rollback after any detection
    checksums       computes and caches this rank's checksums of its newest snapshot
    digests         hashes pieces, and makes the terms of sums that cancel
    replicas        finds the ranks and pieces that differ
    verdicts        decides which rank was wrong, without I/O
    fault_history   remembers the blamed devices across restarts
    recomputation   runs the heavy operators of a step twice
    known_answers   tests a device with matrix products whose result is known
    suspicion       tells a faulty device from a nondeterministic kernel
    flips           flips a bit on purpose, to test all of the above
"""
