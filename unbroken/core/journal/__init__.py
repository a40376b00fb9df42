"""The records that a run stores, and the events of its journal."""
