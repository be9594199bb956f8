"""Random fleets behind depots, in virtual time.

Each ``depot`` has a broker, and production's gateways with all their relays. Vehicles train there
under the ledger's invariants, while cars take releases under those of ``releases`` (``story``).
``control`` stands for the control plane, and ``fleet`` joins them.

It may import what ``stories`` may.
"""
