"""`python -m unbroken` and the `unbroken` command."""

from __future__ import annotations

import sys

from unbroken.core.host.first_process import continue_as_child


def main() -> None:
    """Run the command, and end the process."""
    continue_as_child()  # before the imports, which take a second
    if sys.argv[1:2] == ["run"]:
        from unbroken.worker import head_start

        head_start.begin_for_command(sys.argv[2:])
    from unbroken.cli import app
    from unbroken.worker.restarting import exit_process

    try:
        app.main()
    except SystemExit as end:
        exit_process(end.code)


if __name__ == "__main__":
    main()
