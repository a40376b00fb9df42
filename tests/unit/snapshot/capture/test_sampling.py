"""A gather by address reads what views of the tensors would."""

import pytest
import torch
from torch.multiprocessing.reductions import StorageWeakRef

from unbroken.snapshot.capture import sampling
from unbroken.snapshot.capture.sampling import Sampler


def assorted(dtype=torch.float32):
    values = torch.randn(40, 50, generator=torch.Generator().manual_seed(0)).to(dtype)
    return [
        values.clone(),
        values.clone().t(),
        values[3:, 7::2],
        values[0].expand(3, 50),
        values[1, 1],
        torch.empty(0, dtype=dtype),
    ]


def settled(tensors):
    sampler = Sampler(tensors)
    assert sampler.read() == sampler.read()
    return sampler


@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.bfloat16, torch.int8, torch.float64, torch.complex64]
)
def test_tensors_that_stay_in_place_are_sampled_without_a_view_of_each(monkeypatch, dtype):
    tensors = assorted(dtype)
    sampler = settled(tensors)
    before = sampler.read()
    tensors[1].data.add_(1)
    expected = Sampler(tensors).read()
    monkeypatch.delattr(sampling, "joined_bytes")
    assert sampler.read() == sampler.read_again() == expected != before


def test_I18_a_tensor_that_has_moved_is_read_at_its_new_address():
    tensors = assorted()
    sampler, old = settled(tensors), tensors[0].data
    tensors[0].data = old + 1
    assert {sampler.read_again(), sampler.read(), sampler.read(), sampler.read()} == {
        Sampler(tensors).read()
    }


def test_the_sampler_keeps_no_memory_that_the_script_gives_up():
    tensors = assorted()
    sampler, memory = settled(tensors), StorageWeakRef(tensors[0].untyped_storage())
    sampler.read_again()
    tensors[0].data = tensors[0].clone()
    assert memory.expired()


def test_freed_memory_is_not_read():
    tensors = assorted()
    sampler = settled(tensors)
    tensors[0].untyped_storage().resize_(0)
    for read in (sampler.read_again, sampler.read, sampler.read):
        with pytest.raises(RuntimeError, match="out of bounds"):
            read()


def test_a_rescue_does_not_gather_because_that_allocates(monkeypatch):
    sampler = settled(assorted())
    expected = sampler.read()
    monkeypatch.setattr(sampling, "is_reserve_in_use", lambda: True)
    monkeypatch.delattr(sampling._Gather, "read")
    assert sampler.read_again() == expected


def test_views_serve_where_torch_cannot_gather(monkeypatch):
    monkeypatch.delattr(torch._C, "_construct_storage_from_data_pointer")
    assert settled(assorted()).read() == Sampler(assorted()).read()
