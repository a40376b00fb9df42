"""Convert a job's live objects to named pieces for a snapshot, and load such pieces back.

A weight, for example, becomes the piece /model/parameters/head.weight. `training_state` does this
for a whole training process, and `tree` for any nested value. The package uses these terms:

    item       a piece together with its value, which is bytes or a reference to the live tensor
    logical    a piece of the state that the ranks share. Other pieces belong to one rank.
    recorded   a piece that describes the run, such as its hardware, and is not restored
    alias      a piece that only names another piece, because both are the same tensor
    box        the rectangular region of a whole tensor that one rank's shard covers
    master     the copy of a weight, usually in float32, that the optimizer updates
    moments    the optimizer's tensors for one parameter, such as Adam's `exp_avg`
"""
