"""Measures what each learning rule gains, by switching it off in the simulator.

``table`` lists the rules, ``cases`` has their fleets, and ``switches`` turns a rule off without an
option in the product. ``script/soak rules --help`` explains the command.
"""
