"""Fleets of 100 cars, one of which lies, and the decisions that are taken from their reports."""
