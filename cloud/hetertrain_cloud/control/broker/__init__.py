"""Access rights at the broker, and how Mosquitto is made to enforce them."""
