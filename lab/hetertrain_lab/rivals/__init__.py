"""The race against Flower that ``hetertrain bench rivals`` runs."""
