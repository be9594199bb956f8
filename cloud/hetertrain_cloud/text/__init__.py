"""The API's answers as text, shared by the console and the command line.

Each resource has one module here, which describes its state and its facts. Commands and screens
only choose among these and lay them out, so they cannot disagree.

It may import ``client`` and the layers below.
"""
