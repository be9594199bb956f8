"""The fleet's nodes: enrolment, heartbeats, events and the census."""
