"""The commands that an operator runs on a machine of their own, against the API.

It may import ``forecast`` and the layers below.
"""
