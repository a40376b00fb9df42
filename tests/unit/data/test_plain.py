"""The loader of a script that calls `follow`."""

from torch.utils.data import DataLoader, IterableDataset

from unbroken.data.plain import PlainLoader


def test_a_dataset_whose_length_is_unknown_is_a_stream():
    class Mapped(IterableDataset):
        def __iter__(self):
            return iter(range(4))

        def __len__(self):
            raise TypeError("its source has no length")

    assert PlainLoader(DataLoader(Mapped()), str).metadata()["num_samples"] == -1
