"""Connections: MQTT, the embedded broker, and the pipe between an agent and its trainer."""
