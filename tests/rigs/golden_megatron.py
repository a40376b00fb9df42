"""The golden Megatron-LM checkpoint, and the digest of its tensors."""

import hashlib

import safetensors.torch

from tests.rigs.paths import ROOT

GOLDEN = ROOT / "tests/golden/pieces/megatron"
EXPECTED = GOLDEN.with_suffix(".txt")
"""The digest of the tensors in the checkpoint that Megatron itself wrote at that step."""


def digest_of(tensors):
    return hashlib.sha256(safetensors.torch.save(tensors)).hexdigest()
