"""What the cloud keeps of a job: checkpoints, optimiser state and history.

It may import ``decisions`` and ``http_server``.
"""
