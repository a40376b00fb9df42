"""The commands that `unbroken plan` prints, as a shell would read them."""

import json
import shlex

from typer.testing import CliRunner

from unbroken.cli.app import app


def planned(options):
    """Return the JSON of `unbroken plan OPTIONS`."""
    result = CliRunner().invoke(app, ["plan", *options.split(), "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def split_command(command, port):
    """Return the variables and the arguments of `unbroken run`.

    The nodes meet at this port on loopback.
    """
    variables, arguments = command.replace("$MASTER_ADDR:29400", f"127.0.0.1:{port}").split(
        " unbroken run "
    )
    return dict(word.split("=", 1) for word in shlex.split(variables)), shlex.split(arguments)
