"""Options: where they are set, and how their values are parsed."""
