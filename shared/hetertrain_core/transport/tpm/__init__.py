"""A node's private key inside a TPM 2.0.

The key file holds the key wrapped by the TPM, so it is useless on another machine. Only child
processes talk to the TPM: ``commands`` runs the system's tools, ``key`` creates a key and signs
with it, and ``tls`` starts a ``relay`` for each connection. A child can be killed at a deadline,
and it has one thread, which version 1.1.1 of OpenSSL's tpm2 provider needs.

A node whose key is an ordinary file imports nothing of this package.

It may import what ``transport`` may.
"""
