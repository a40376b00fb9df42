"""Install the hooks of `unbroken run --attach`, then run the `sitecustomize` that this one hides.

Every Python process of the command runs this file, whatever its version and whether or not it can
import unbroken.
"""

import os
import sys

_here = os.path.dirname(os.path.abspath(__file__))
sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != _here]

if sys.version_info >= (3, 8):  # noqa: UP036  (a tool of the command may use the system's Python)
    from importlib.machinery import SourceFileLoader

    _hooks = type(sys)("unbroken_import_hooks")
    SourceFileLoader(
        _hooks.__name__, os.path.join(os.path.dirname(_here), "import_hooks.py")
    ).exec_module(_hooks)
    _hooks.install()
    _hooks.begin_launch_record()

# If there is no other, the import fails in the way that Python ignores. The reference keeps this
# module alive meanwhile.
_this = sys.modules.pop("sitecustomize")
__import__("sitecustomize")
