"""What the cloud and vehicles both know of packages, releases and their files.

It may import ``privacy`` and the layers below.
"""
