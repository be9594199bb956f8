"""What a gateway relays between the control plane and a cell with its own broker.

It may import ``driver`` and the layers below.
"""
