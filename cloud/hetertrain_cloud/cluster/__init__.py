"""Runs jobs on supervisors that share a database and a bucket, but no disk.

An aggregator works in its job's folder as it does on one machine. Beside it, ``publisher`` copies
history and models out, and ``fence`` holds back what it sends until its ``lease`` is confirmed.
``member`` is the supervisor's side, ``handover`` moves a folder, and ``migrate`` an installation.

It may import ``aggregator``, ``backup``, ``console``, ``operator`` and the layers below.
"""
