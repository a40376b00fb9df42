"""The launch record, which makes a restart the same job (I26). Start reading at `launch_record.py`.

    the restarted job = set-up(code, settings, random draws, files) + the saved state

The plain command runs its set-up once, and we run it at each restart. The first start therefore
records these inputs, and later ones replay them. `job_files` builds on it for the job's outputs.
"""
