"""The race against Flower and NVIDIA FLARE that ``hetertrain bench rivals`` runs."""
