"""Access rights at the broker, and how Mosquitto is made to enforce them.

It may import ``nodes`` and the layers below.
"""
