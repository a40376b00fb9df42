"""A rank's side of a rescue: leave a small record at each boundary, and after a failure turn it
into a snapshot.

Parameters and optimizer state change only during the update. For the rest of a step, a live rank
therefore still holds the large state of the last boundary. If a rank dies in step 9, the others can
thus still save step 8, and no finished step is lost. Start at `rescuer.py`. The agent's side is
`agent/rescue`.
"""
