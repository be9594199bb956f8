"""What the cloud's processes share when they share no disk: files in S3, and in the database their
names, the jobs' history and each job's placement.

It may import ``settings`` and the layers below.
"""
