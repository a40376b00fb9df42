"""What `--attach` needs for any job on a Ray instance that the command starts."""
