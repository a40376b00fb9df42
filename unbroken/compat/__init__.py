"""What differs between the supported versions of Python and of libraries: one module each, and their lowest versions in `floors`."""
