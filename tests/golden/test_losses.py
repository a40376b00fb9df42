"""What a snapshot and a journal store about a loss stays readable."""

import json
from pathlib import Path

import torch
from torch.utils.data import ChainDataset, DataLoader

from unbroken.core.journal.inexact import Halt
from unbroken.core.journal.records import EventRecord
from unbroken.core.options.permissions import Permission
from unbroken.data.dataset_state import DatasetState
from unbroken.data.framework import FrameworkLoader
from unbroken.training.own_loops.batch_digest import content_digest

GOLDEN = json.loads(Path(__file__).with_name("losses.json").read_text())


def test_a_halt_names_the_step_to_go_back_to():
    halt = Halt.among([EventRecord(name="halted", step=12, facts=GOLDEN["halted"])])
    assert (halt.back_to, halt.facts) == (9, GOLDEN["halted"])


class Augments:
    transform = None


def test_a_transform_that_is_needed_stops_the_resume():
    state = DatasetState({"Augments 0": Augments()})
    state.compare(bytes.fromhex(GOLDEN["needed"]))
    assert [finding.needs for finding in state.losses.mismatch] == [Permission.LOST]


def test_a_streams_batches_have_their_stored_digests():
    loader = DataLoader(ChainDataset([]), num_workers=1)
    tracked = FrameworkLoader(loader, 0, digest_of=content_digest)
    for number in range(5):
        tracked._stream.fetched(torch.tensor([number]))
    assert tracked.state()["digests"] == GOLDEN["digests"]
