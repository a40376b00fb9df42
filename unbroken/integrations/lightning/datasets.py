"""Track the data sets that a LightningModule builds during training, such as new problems per
epoch. `FittedLoop` saves them, and creates the loader again from the restored ones.
"""

from __future__ import annotations

import weakref
from typing import Any

from unbroken.state.discovery.kinds import Kind, kind_of


class ModuleDatasets:
    """Compares the data sets in a module's attributes with those at the loader's creation.

    Under `reload_dataloaders_every_n_epochs`, `train_dataloader()` may return a loader for a data
    set that depends on the training so far. A restart's set-up cannot build that data set again.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._fit = trainer.fit_loop
        self._of_loader: list[weakref.ref[Any]] = []

    def note_new_loader(self) -> None:
        """Call when the training loader has been created."""
        self._of_loader = [weakref.ref(one) for one in self._find()]

    def savable(self) -> list[Any]:
        """Return the module's data sets if a restart could create the right loader from them.

        That is so if the loader is about to be reloaded, or was reloaded from these very ones.
        """
        is_current = self.keeps_reloaded_loader() and not self.have_changed()
        return self._find() if is_current or self._fit._should_reload_train_dl else []

    def keeps_reloaded_loader(self) -> bool:
        """Return True if this epoch's loader exists, and was created after the first epoch."""
        if not self._find():
            return False  # the loader cannot depend on a data set of the module
        return self._fit._last_train_dl_reload_epoch > 0 and not self._fit._should_reload_train_dl

    def have_changed(self) -> bool:
        """Return True if a data set has been assigned since the loader was created."""
        return [id(one()) for one in self._of_loader] != [id(one) for one in self._find()]

    def _find(self) -> list[Any]:
        if not self._trainer.reload_dataloaders_every_n_epochs:
            return []
        layers = self._trainer.lightning_module.modules()
        values = (value for layer in layers for value in vars(layer).values())
        return [value for value in values if kind_of(value) is Kind.DATA]
