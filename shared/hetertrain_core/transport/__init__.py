"""Connections and their servers: MQTT, HTTP, pipes between processes, and TLS with a TPM.

It may import ``aggregation`` and the layers below.
"""
