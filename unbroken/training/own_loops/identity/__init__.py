"""Tell whether the job that opens a run is the one that created it (I24). Start at `job`."""
