"""What `--attach` needs for any job on Ray: the driver restarts, and Ray's workers are the ranks.

The *driver* is the program that calls `ray.init`. A *standing* cluster runs already at that time.

If the command starts Ray, its workers inherit our hooks and reach the launcher (`processes.py`). On
a standing cluster they get the hooks through the job's runtime environment (`standing.py`), and two
kinds of actors outlive the driver (`relay.py`):

    launcher <- socket <- Gateway <- Ray <- NodeKeeper <- socket <- workers
    '--- the driver's node -----'           '--- each node that trains ---'
"""
