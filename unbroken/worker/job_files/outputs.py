"""Record the paths that the job creates, and decide which of them a restart's set-up must not see.

A program may refuse an existing folder, number a new one `run-2`, or resume from its own last
checkpoint. With its outputs hidden, it does what it did at first. The files stay where they are, so
a kill loses none. Moving them away would need fewer hooks, but a hot standby runs its set-up while
the job still uses them.

What a training has written is hidden. What only the set-up has written stays visible, because it
may be a cache, such as a tokenised data set. The exception is a *description* of the run, such as
`args.json` or a log, which no set-up takes for a cache.

A *section* counts where the program is: 0 before its first training, 1 in it, 2 after it, and so
on.

The *set-up* is the script's code before a training, which each restart runs again.
A *start* is one execution of the script from its first line. A *launch* is one `unbroken run`
command with all its restarts.
"""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from collections.abc import Callable, Iterable

from msgspec import structs

from unbroken.core.launch.timestamps import without_time
from unbroken.core.log import logger
from unbroken.worker.job_files.classify import Kind, is_of_kind, numbered, parents
from unbroken.worker.record.callers import is_loading_data
from unbroken.worker.record.entries import Appended, Opened, Output, Removed, is_training
from unbroken.worker.record.history import History
from unbroken.worker.record.storage import Storage

MAX_OUTPUTS = 10_000
"""The limit for one rank in one start. A folder that a step creates counts once in all."""

MAX_ALIKE = 256
"""A set-up that creates more files with one suffix, or folders in one parent, unpacks data.

The rest must not use up `MAX_OUTPUTS`.
"""


class Outputs:
    """The outputs of one process, and of the starts before it.

    Args:
        storage: Takes this process's new entries.
        history: The entries of the earlier starts.
        is_changed: This launch has other arguments or files than the last. It may ask for one of
            the earlier checkpoints, so their results are not hidden.
        named: The paths that this launch's new arguments and its variables name.

    Attributes:
        earlier: The first entry of each path that an earlier start has written.
        hidden: The paths that appear absent.
        listed_folders: The folders whose listings must leave something out.
    """

    def __init__(
        self, storage: Storage, history: History, *, is_changed: bool, named: set[str]
    ) -> None:
        self._storage = storage
        self._has_trained = bool(history.last_section)
        # The last set-up has failed. It may have refused an output folder that looked like a cache.
        self._hides_caches = self._has_trained and history.has_failed_set_up
        self._named = named
        self._of_step_0: set[str] = set()
        """Checkpoints of the initial state. A set-up that saw one would resume from it."""
        self._shown: set[str] = set()
        self._above_shown: set[str] = set()
        """Folders that exist for the job, although the rest of their contents may be hidden."""
        self.earlier: dict[str, Output] = {}
        self.hidden: set[str] = set()
        self.listed_folders: set[str] = set()
        self._last_section: dict[str, int] = {}
        # A folder that `note_open` has recorded says nothing of the files in it.
        writes = (one for one in history.entries(Output) if not (one.is_folder and one.existed))
        self._earlier_writes = {(one.path, one.section) for one in writes}
        self._inherited: set[str] = set()
        """What the trainings of a different command have written."""
        self._of_other_launches: set[str] = set()
        self._own: dict[str, Output] = {}
        self._recorded: set[tuple[str, int]] = set()
        self._num_alike: Counter[str] = Counter()
        self._lowest_hidden: dict[str, list[int]] = {}
        """For each family of names, such as `out/step-0`, the lowest numbers that are hidden."""
        self._read(history, is_changed=is_changed)

    def _read(self, history: History, *, is_changed: bool) -> None:
        """Collect the outputs of the earlier starts, and the last section that wrote each."""
        cleared = {(entry.path, entry.section) for entry in history.entries(Removed)}
        for line in history.lines:
            entry = line.entry
            if isinstance(entry, Output):
                # The set-up has removed the user's folder and made it again, and will do so again.
                if entry.is_folder and (entry.path, entry.section) in cleared:
                    entry = structs.replace(entry, existed=True)
                self.earlier.setdefault(entry.path, entry)
                if history.launch_of(line) != history.launch:
                    self._of_other_launches.add(entry.path)
            if isinstance(entry, Output | Appended):
                self._last_section[entry.path] = max(
                    entry.section, self._last_section.get(entry.path, 0)
                )
            if isinstance(entry, Opened) and entry.is_changed:
                self._inherit()
        if is_changed:
            self._inherit()

    def _inherit(self) -> None:
        """Leave the results so far visible, because a launch with another command follows."""
        self._inherited = {path for path, output in self.earlier.items() if output.section}

    # Recording

    def written(
        self, path: str, section: int, step: int, *, existed: bool, is_folder: bool = False
    ) -> None:
        """Record that the job creates or replaces a path. The path is no longer hidden."""
        self.hidden.discard(path)
        if (path, section) in self._recorded or len(self._recorded) >= MAX_OUTPUTS:
            return
        # A folder that this training has created stands for all that is written below it.
        if is_training(section) and any(
            (parent, section) in self._recorded for parent in parents(path)
        ):
            return
        if not is_training(section):
            kind = os.path.dirname(path) if is_folder else os.path.splitext(path)[1]
            self._num_alike[kind] += 1
            if self._num_alike[kind] > MAX_ALIKE and not is_of_kind(path, Kind.DESCRIPTION):
                return
        self._recorded.add((path, section))
        self._own[path] = Output(path, section, is_folder, existed, step, is_loading_data())
        self._storage.add(self._own[path])
        if len(self._recorded) == MAX_OUTPUTS:
            logger.warning(
                f"the job has created {MAX_OUTPUTS:,} files and folders. A restart's "
                "set-up will see any further ones"
            )

    def note_open(self, paths: Callable[[], Iterable[str]], section: int) -> None:
        """Record a new folder such as `out/3` as the training's, if a file in it is open.

        The file may be all that the folder holds, and must not make it look like a cache.
        """
        new = [path for path, output in self._own.items() if output.is_folder]
        if numbered_folders := [path for path in new if is_of_kind(path, Kind.OF_ONE_LAUNCH)]:
            in_use = set(map(os.path.dirname, paths()))
            folders = (path for path in numbered_folders if os.path.realpath(path) in in_use)
            self._storage.add(*(Output(path, section, True, True) for path in folders))

    def is_own(self, path: str) -> bool:
        """Return True if the job has written all of this file."""
        if path in self._own or path in self.earlier:
            return True
        folders = (self._own.get(parent) or self.earlier.get(parent) for parent in parents(path))
        return any(folder is not None and is_training(folder.section) for folder in folders)

    def is_created(self, path: str) -> bool:
        """Like `is_own`, but False for a file that was there before the job replaced it."""
        first = self.earlier.get(path) or self._own.get(path)
        return self.is_own(path) if first is None else not first.existed

    def is_from_set_up(self, path: str) -> bool:
        """Return True if this process has last written the path outside a training."""
        return path in self._own and not is_training(self._own[path].section)

    def is_new_folder(self, path: str) -> bool:
        """Return True if this process has created the folder."""
        return path in self._own and self._own[path].is_folder

    def paths(self) -> list[str]:
        """Return the recorded outputs of all starts."""
        return [*self.earlier, *self._own]

    def is_folder(self, path: str) -> bool:
        """Return True if an earlier start has created this path as a folder."""
        return path in self.earlier and self.earlier[path].is_folder

    def is_cache(self, path: str) -> bool:
        """Return True if a dataset has written this path in an earlier start."""
        return path in self.earlier and self.earlier[path].is_cache

    def is_inherited(self, path: str) -> bool:
        """Return True if a launch with another command has written this file, or its folder."""
        is_inherited_folder = path not in self.earlier and not self._inherited.isdisjoint(
            parents(path)
        )
        return is_inherited_folder or path in self._inherited

    def is_new_to_process(self, path: str) -> bool:
        """Return True if only earlier starts have written this path."""
        return path in self.earlier and path not in self._own

    def is_from_later(self, path: str, section: int) -> bool:
        """Return True if an earlier start has written this path after `section`.

        The restart may skip that, so the content must stay.
        """
        if self._last_section.get(path, 0) > section:
            return True
        return any(
            parent in self.earlier and self.earlier[parent].section > section
            for parent in parents(path)
        )

    def is_from(self, path: str, section: int) -> bool:
        """Return True if an earlier start wrote this path, or a folder above, in `section`."""
        return any((one, section) in self._earlier_writes for one in (path, *parents(path)))

    def rewritten_by_training(self) -> set[str]:
        """Return the outputs of the first set-up that later code has written too."""
        return {
            path
            for path, output in self.earlier.items()
            if not output.section and self.is_from_later(path, 0)
        }

    def holds_later(self, folder: str, section: int) -> bool:
        """Like `is_from_later`, for a path and all below it."""
        inside = folder + os.sep
        return self.is_from_later(folder, section) or any(
            last > section and path.startswith(inside) for path, last in self._last_section.items()
        )

    # Hiding

    def hide(self, section: int) -> None:
        """Choose the hidden paths for the code of this section. Call when a set-up begins.

        They are the results of later sections, a saved initial state, the folders that hold no
        cache, and the descriptions of the run.
        """
        created = {
            path: output
            for path, output in self.earlier.items()
            if not output.existed and not output.is_cache and output.section >= section
        }
        self.hidden = {path for path in created if self._last_section[path] > section}
        self._of_step_0 = {path for path in created if is_of_kind(path, Kind.STEP_0)}
        self.hidden |= {
            path for path in created if not self._of_step_0.isdisjoint((path, *parents(path)))
        }
        with_results = {parent for path in self.hidden for parent in parents(path)}
        of_set_up = {path: output for path, output in created.items() if path not in self.hidden}
        descriptions = {
            path
            for path, output in of_set_up.items()
            if not output.is_folder and is_of_kind(path, Kind.DESCRIPTION)
        }

        # Inner folders come first, because an outer one is a cache if it holds one.
        for path in sorted(of_set_up, key=len, reverse=True):
            # Before any training, only its name shows that `out/exp3` is for this launch's results.
            is_named_anew = not self._has_trained and is_of_kind(path, Kind.OF_ONE_LAUNCH)
            is_output = path in with_results or self._hides_caches or is_named_anew
            if of_set_up[path].is_folder and (is_output or not self._holds_cache(path)):
                self.hidden.add(path)
        for path in descriptions:
            folder = os.path.dirname(path)
            if folder in self.hidden or (self._has_trained and folder not in created):
                self.hidden.add(path)

        self.hidden -= self._inherited
        for path in self._named:
            if not is_of_kind(path, Kind.CHECKPOINT):
                self.hidden.discard(path)
            elif self.is_from_later(path, section):  # an output folder may be called `step1` too
                self.show(path)
        self.listed_folders = {os.path.dirname(path) for path in self.hidden} | self._of_step_0
        self.listed_folders |= self._above_shown
        self._lowest_hidden = {}
        for path in self.hidden:
            family, numbers = numbered(path)
            self._lowest_hidden[family] = min(numbers, self._lowest_hidden.get(family, numbers))

    def hide_tree(self, folder: str) -> None:
        """Hide what the job has written at and below a path that the set-up means to remove."""
        inside = folder + os.sep
        paths = {path for path in self.earlier if path == folder or path.startswith(inside)}
        self.hidden |= {path for path in paths if not self.is_cache(path)}
        self.listed_folders |= set(map(os.path.dirname, paths))
        self._above_shown -= paths

    def show(self, path: str) -> None:
        """Stop hiding a path, all below it and the folders that lead to it."""
        self._shown.add(path)
        self._above_shown.update(parents(path))
        self.listed_folders.update(parents(path))
        self.hidden -= {path, *(one for one in self.hidden if one.startswith(path + os.sep))}

    def is_shown(self, path: str) -> bool:
        """Return True for a path at or below one that `show` was called for."""
        return bool(self._shown) and not self._shown.isdisjoint((path, *parents(path)))

    def _holds_cache(self, folder: str) -> bool:
        """Return True if a folder has any visible entry that is no description of the run."""
        with contextlib.suppress(OSError), os.scandir(folder) as entries:
            return any(
                entry.path not in self.hidden
                and (entry.is_dir() or not is_of_kind(entry.path, Kind.DESCRIPTION))
                for entry in entries
            )
        return False

    def is_hidden(self, path: str, section: int) -> bool:
        """Return True if this path appears absent to the code of this section.

        A cache or a stop file inside a hidden output folder can still be found by its name.
        """
        if path in self._above_shown:
            return False
        if path in self.hidden:
            return True
        if self.is_shown(path):
            return False
        return any(self._hides_contents(parent, section) for parent in parents(path))

    def _hides_contents(self, folder: str, section: int) -> bool:
        """Return True for a hidden folder that cannot hold a cache, such as a checkpoint."""
        return folder in self.hidden and (
            self.earlier[folder].section > section or folder in self._of_step_0
        )

    def looked_for(self, path: str, section: int) -> None:
        """Show what a set-up must find if it asks by name."""
        self._show_cache(path, section)
        if self._of_other_launches:
            self._show_checkpoint(path, section)

    def _show_checkpoint(self, path: str, section: int) -> None:
        """Show an earlier launch's checkpoint that the script asks for by its step.

        The script cannot have found that name in a listing, so a person has told it to go there.
        """
        for checkpoint in (one for one in (path, *parents(path)) if is_of_kind(one, Kind.ONE_STEP)):
            recorded = [one for one in (checkpoint, *parents(checkpoint)) if one in self.earlier]
            if self.is_from_later(checkpoint, section) and self._of_other_launches >= set(recorded):
                self.show(checkpoint)

    def _show_cache(self, path: str, section: int) -> None:
        """Show the folders above a cache that the set-up asks for, and the files beside it.

        A set-up that finds its cache does not build it, and so does not create those again.
        """
        output = self.earlier.get(path)
        if (
            output is None
            or output.section != section
            or output.existed
            or path in self.hidden
            or path in self._own
        ):
            return
        folder = os.path.dirname(path)
        if output.is_folder and folder not in self.hidden:
            return
        beside = {
            other
            for other in self.hidden - self._of_step_0
            if os.path.dirname(other) == folder and not self.earlier[other].is_folder
        }
        self.hidden -= {other for other in beside if self._last_section[other] == section} | set(
            parents(path)
        )

    def is_left_out_of_listing(self, path: str, section: int) -> bool:
        """Return True if the listing of the folder above must not show this path.

        A path with a higher number than a hidden one is newer too, and is left out although it is
        not recorded: another job's `version_3`, or the checkpoint of a rank whose record was not
        read.
        """
        if self.is_hidden(path, section):
            return True
        if path in self.earlier or path in self._own:
            return False
        family, numbers = numbered(path)
        return family in self._lowest_hidden and numbers > self._lowest_hidden[family]

    def named_after_other_time(self, path: str) -> str:
        """Return the hidden path whose name differs from a new one only in a time.

        Returns "" unless exactly one path does.
        """
        folder, name = os.path.split(path)
        if without_time(name) == name:
            return ""
        beside = [
            old
            for old in self.hidden
            if os.path.dirname(old) == folder and not is_training(self.earlier[old].section)
        ]
        alike = [
            old
            for old in beside
            if without_time(old) == without_time(path)
            and os.path.exists(old)
            and not os.path.islink(old)
        ]
        return alike[0] if len(alike) == 1 else ""
