"""Present a DeepSpeed engine as named, sharded pieces, without gathering.

    /model/parameters/NAME          as without DeepSpeed; under ZeRO 3 a range of the flattened
                                    parameter
    /optimizer/state/NAME/master    a range of the flattened master weight, beside the same range of
                                    each moment
    /extras/deepspeed               the engine's counters and its loss scale

The ranges leave out ZeRO's padding, so the state does not depend on the world size. DeepSpeed is
never imported here.
"""
