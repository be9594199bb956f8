"""The two ends of a link as drivers see them: the protocol joined to an MQTT connection."""
