"""Present Megatron-LM's model and optimizer as named pieces, without gathering.

`sharded_state_dict()` cuts each tensor into a grid of equal *blocks*: by layer, expert and
tensor-parallel rank. A block is named by the tensor's key and its position in that grid, and is
stored flattened.

    /model/parameters/KEY[3,1]          a block of weights or of a buffer
    /optimizer/state/KEY[3,1]/master    its master weights beside each moment; a range of them under
                                        the distributed optimizer
    /extras/megatron                    the counters and the loss scale
    /megatron                           recorded: each key's shapes, the parallel layout, and what
                                        an export needs

Data-parallel replicas have the same names, so their blocks are stored once. Megatron is never
imported here.
"""
