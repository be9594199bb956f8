"""Who may use the cloud: users and their tokens, single sign-on, and certificates.

It may import ``limiter``, ``stores`` and the layers below.
"""
