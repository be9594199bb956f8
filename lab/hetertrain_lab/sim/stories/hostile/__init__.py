"""A cloud that has all keys but a publisher's, and sends hostile values to the real nodes.

``values`` derives the cases from the messages' types, ``peers`` puts each into a conversation,
``stage`` runs a node in virtual time, ``watch`` guards the files, and ``story`` joins them.

It may import what ``stories`` may.
"""
