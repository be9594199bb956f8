"""The control plane's side of packages and releases: records, files, rollouts and verdicts."""
