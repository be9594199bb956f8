"""The class shares of a classifier's nodes and of their fleet.

A node whose data is mostly of one class lowers its loss by predicting that class, and the next node
undoes it. In a turn, a node therefore adds the logarithm of its own class shares over the fleet's
to the logits of its loss. This is logit adjustment (Menon et al. 2021, arXiv 2007.07314), which
FedLC brought to federated learning (Zhang et al. 2022, arXiv 2209.00189).

``shares`` has the format, and the cloud's ``class_pool`` combines the nodes' reports.

It may import what ``learning`` may.
"""
