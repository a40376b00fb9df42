"""The messages between workers, launchers and agents, and their parts."""
