"""Find the option, such as `--resume`, with which a script loads a checkpoint that it has written.

If a run under `--loops` cannot be resumed, `worker.plain_command` suggests a command that continues
from the script's own checkpoint instead. It adds this option to that command.
"""

from __future__ import annotations

import ast
import re

from unbroken.integrations.loops.sites import last_name, sources_with

_RESUME_OPTION = re.compile(r"--(auto.)?(resume|continue)(.(from|train|training|checkpoint|path))*")


def resume_arguments(checkpoint: str) -> list[str]:
    """Return the arguments that make the program resume, such as `--resume PATH`, or an empty list.

    The option is found among the calls of argparse's `add_argument` in the user's code.
    """
    sources = sources_with("add_argument")
    # A source's first scope is the syntax tree of its whole module.
    for node in (node for source in sources for node in ast.walk(source.interpreted_scopes[0])):
        if not isinstance(node, ast.Call) or last_name(node.func) != "add_argument":
            continue
        flags = (str(one.value) for one in node.args if isinstance(one, ast.Constant))
        flag = next(filter(_RESUME_OPTION.fullmatch, flags), "")
        keywords = {one.arg: ast.unparse(one.value) for one in node.keywords} if flag else {}
        if keywords.get("action") == "'store_true'":
            return [flag]
        if flag and "action" not in keywords and keywords.get("type") not in ("int", "bool"):
            return [flag, checkpoint]
    return []
