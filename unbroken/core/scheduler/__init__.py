"""What Slurm, Kubernetes and other platforms tell a job."""
