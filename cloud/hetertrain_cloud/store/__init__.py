"""What the cloud keeps of a job: checkpoints, optimiser state and history."""
