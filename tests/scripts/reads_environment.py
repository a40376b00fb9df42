"""A library that reads a variable when it is imported."""

import os

MODE = os.environ.get("MODE")
