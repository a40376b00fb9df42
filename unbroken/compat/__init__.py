"""What differs between the supported versions of Python and of each library.

Their lowest versions are in `core/interpreter/floors.py`.
"""
