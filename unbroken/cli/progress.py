"""Display the progress of a long command in one line on standard error."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

from rich.console import Console, RenderableType
from rich.text import Text

from unbroken.core.log import terminal_safe
from unbroken.core.readable.amounts import size
from unbroken.core.readable.progress import Meter, Stage, Unit, watching

DELAY_S = 1
"""A shorter command shows nothing."""
REFRESHES_PER_S = 5
BAR_COLUMNS = 24


class Display:
    """Draws a meter from a background thread, and erases it at the end.

    Lines written to standard error appear above it.
    """

    def __init__(self, meter: Meter, *, is_enabled: bool) -> None:
        from rich.live import Live
        from rich.spinner import Spinner

        self._meter = meter
        self._began_s = time.monotonic()
        self._spinner = Spinner("dots")
        terminal = Console(stderr=True, soft_wrap=True)
        self._is_enabled = is_enabled and terminal.is_interactive
        self._live = Live(
            console=terminal,
            get_renderable=self._render,
            refresh_per_second=REFRESHES_PER_S,
            transient=True,
            redirect_stdout=False,
        )

    def start(self) -> None:
        """Show the line."""
        if self._is_enabled:
            self._live.start(refresh=True)
            self._live.console.show_cursor()  # a killed command could not restore it

    def stop(self) -> None:
        """Erase the line."""
        self._live.stop()

    @contextmanager
    def hidden(self) -> Iterator[None]:
        """Erase the line while the caller prints to standard output."""
        self.stop()
        yield
        self.start()

    def _render(self) -> RenderableType:
        from rich.progress_bar import ProgressBar
        from rich.table import Table

        stage, elapsed_s = self._meter.stage, int(time.monotonic() - self._began_s)
        if elapsed_s < DELAY_S:
            return ""
        bar = [ProgressBar(stage.total, stage.done, width=BAR_COLUMNS)] if stage.total else []
        figures = Text(
            f"{amount(stage)}  {elapsed_s // 60}:{elapsed_s % 60:02d}".lstrip(), "dim", no_wrap=True
        )
        line = Table.grid(padding=(0, 1))
        line.add_row(
            self._spinner,
            Text(terminal_safe(stage.label), no_wrap=True, overflow="ellipsis"),
            *bar,
            figures,
        )
        return line


def amount(stage: Stage) -> str:
    """Describe how much of a stage is done."""
    if stage.total:
        return (
            f"{_figure(min(stage.done, stage.total), stage.unit)} of "
            f"{_figure(stage.total, stage.unit)}"
        )
    return _figure(stage.done, stage.unit) if stage.done else ""


def _figure(count: int, unit: Unit) -> str:
    return size(count) if unit == "bytes" else f"{count:,}"


@contextmanager
def showing_progress(label: str, as_json: bool) -> Iterator[Display]:
    """Show what the library reports to `unbroken.core.readable.progress`, if standard error is a
    terminal and `--json` is not given.

    Print results after the block, or inside `Display.hidden`.
    """
    with watching(label) as meter:
        display = Display(meter, is_enabled=not as_json and sys.stderr.isatty())
        try:
            display.start()
            yield display
        finally:
            display.stop()
