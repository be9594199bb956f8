"""Where a node keeps its private key. Commands name that without loading cryptography."""

from typing import Literal

KeyStore = Literal["file", "tpm"]
