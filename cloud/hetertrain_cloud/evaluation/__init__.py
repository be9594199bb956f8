"""How the cloud evaluates a job's versions and picks the best one."""
