"""The base classes of our objects that take the place of a loader's sampler or iterator."""

from __future__ import annotations

from typing import Any, SupportsIndex


class Wrapper:
    """Has the attributes and the class of `_inner`, so that `isinstance` answers as without it."""

    _inner: Any

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_inner"), name)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return self._inner.__class__


class SamplerWrapper(Wrapper):
    """Looks like the wrapped sampler to the script, which may use it through the loader:

        if isinstance(loader.batch_sampler, BucketSampler):
            loader.batch_sampler.epoch = epoch

    A subclass assigns all its own attributes in `__init__`, and `_inner` last.
    """

    def __setattr__(self, name: str, value: Any) -> None:
        own = self.__dict__
        if name in own or "_inner" not in own:
            own[name] = value
        else:
            setattr(self._inner, name, value)

    def __getitem__(self, index: Any) -> Any:
        """A sampler may be a list of batches, which the script shuffles."""
        return self._inner[index]

    def __setitem__(self, index: Any, value: Any) -> None:
        self._inner[index] = value

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        """A copy of the loader is not tracked, so it gets a copy of the sampler itself."""
        return self._inner.__reduce_ex__(protocol)
