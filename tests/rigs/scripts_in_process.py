"""Run the text of a training script in the test's process, as it is or as `--attach` would,
and make it fail at a step.
"""

import contextlib
import os
import random
import shutil
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path
from types import ModuleType
from unittest import mock

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import unbroken
from tests.scripts.unmodified.loops.common import Noisy, plain, small_model
from unbroken.core.launch.attachment import ATTACHMENT, Attachment
from unbroken.integrations.loops import hooks, sites
from unbroken.integrations.loops.importer import hooked_code
from unbroken.reporting.ledger import read_ledger
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.session import session
from unbroken.worker.attach import trainings

SETUP = """\
import collections, copy, itertools, random, time
import numpy as np
import torch
from torch.utils.data import DataLoader
model = small_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
def update(batch):
    loss = (model(batch) - batch.roll(1, 1)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    tick()
    return loss
"""


class Crash(Exception):
    pass


class Script:
    """`SETUP` and then `text`.

    The script calls `tick` after each update, and may leave further results in `result`.
    """

    def __init__(self, folder, text):
        self.folder, self.run, self.path = folder, folder / "run", folder / "train.py"
        self.write(text)
        # A run that an earlier test has left open would pass for this script's own.
        session._open_sessions.clear()
        self.num_updates = 0

    def write(self, text):
        self.path.write_text(SETUP + textwrap.dedent(text))

    def plain(self):
        return self._execute(compile(self.path.read_text(), self.path, "exec"), None, {})

    def attached(self, fail_after=None, every=3):
        """Return the results, or None if it has failed after so many updates of this start."""
        attachment = Attachment(
            directory=str(self.run),
            loops=True,
            is_loop_expected="unbroken" in self.path.read_text(),
            is_rank=True,
        ).encoded()
        with (
            mock.patch.dict(sites.SOURCES, clear=True),
            mock.patch.object(trainings, "_last_number", None),
        ):
            code = hooked_code(str(self.path)) or compile(self.path.read_text(), self.path, "exec")
            try:
                return self._execute(
                    code,
                    fail_after,
                    {ATTACHMENT: attachment, "UNBROKEN_LOSE_AT_MOST": f"{every} steps"},
                )
            except Crash:
                return None

    def with_own_run(self, fail_after=None):
        """Like `attached`, for a script that opens the run itself, as through a callback."""
        with contextlib.suppress(Crash):
            return self._execute(compile(self.path.read_text(), self.path, "exec"), fail_after, {})

    def refusal(self):
        """Return why the next start stops."""
        with pytest.raises(unbroken.Refused) as raised:
            self.attached()
        return str(raised.value)

    def allowing(self, words):
        """Like `attached`, with these words in `if_changed`."""
        with mock.patch.dict(os.environ, UNBROKEN_IF_CHANGED=words):
            return self.attached()

    def until_done(self, *errors, most=6):
        """Start again after each of these errors, as the launcher would."""
        for _ in range(most - 1):
            with contextlib.suppress(*errors):
                return self.attached()
        return self.attached()

    def certificate(self):
        return unbroken.open(self.run).certify()

    def verdict(self):
        """Return what the certificate says of the last resume."""
        return self.certificate().resumes[-1].verdict

    def findings(self):
        """Return all that the certificate holds against a resume, including suspicions."""
        return [reason for resume in self.certificate().resumes for reason in resume.reasons]

    def notes(self):
        """Return the notes at the end of `unbroken report`."""
        return "\n".join(read_ledger(Repository.open(tier_at(str(self.run)))).notes)

    def _execute(self, code, fail_after, environment):
        def tick():
            self.num_updates += 1
            if self.num_updates == fail_after:
                raise Crash

        self.num_updates = 0
        torch.manual_seed(0), np.random.seed(0), random.seed(0)
        module = ModuleType("script")
        vars(module).update(
            __file__=str(self.path),
            tick=tick,
            small_model=small_model,
            Noisy=Noisy,
            folder=self.folder,
            result=None,
        )
        with (
            mock.patch.dict(os.environ, environment),
            mock.patch.object(DataLoader, "__iter__", DataLoader.__iter__),
        ):
            hooks.patch_data_loader(torch.utils.data)
            sys.modules["script"] = module
            try:
                exec(code, vars(module))
            finally:
                del sys.modules["script"]
        return plain([module.model.state_dict(), module.result])


def write_golden_run(text, target, *, fail_after):
    """Store the newest checkpoint of a script that has failed, without any path of this host."""
    sys.argv = ["train.py"]
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        script = Script(Path(), text)
        script.attached(fail_after, every=1)
        prune = [sys.executable, "-m", "unbroken", "prune", "run", "--keep", "1"]
        subprocess.run(prune, check=True)
        shutil.rmtree(target, ignore_errors=True)
        left_out = shutil.ignore_patterns(".*", "writer.json", "metrics.jsonl", "skipped")
        shutil.copytree(script.run, target, ignore=left_out)
