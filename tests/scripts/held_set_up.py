"""held_set_up.py FILE SCRIPT [ARGUMENTS]: run a script once FILE does not exist."""

import os
import runpy
import sys
import time

while os.path.exists(sys.argv[1]):
    time.sleep(0.05)  # polls for the removal
sys.argv = sys.argv[2:]
sys.path.insert(0, os.path.dirname(sys.argv[0]))
runpy.run_path(sys.argv[0], run_name="__main__")
