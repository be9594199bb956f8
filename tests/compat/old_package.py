"""Run under an earlier release: writes a signed package of ``tiny_task.py`` to a file."""

import sys
from importlib import import_module
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec

import hetertrain

top = Path(hetertrain.__file__).parents[1]
(source,) = (path for path in top.rglob("packages.py") if "def publish(" in path.read_text())
packages = import_module(".".join(source.relative_to(top).with_suffix("").parts))

fleet_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
publishers = packages.name_publishers(1, {"anna": packages.public_bytes(key)}, fleet_key)
content = packages.archive(Path(__file__).with_name("tiny_task.py"))
Path(sys.argv[1]).write_bytes(packages.publish(content, "anna", key, publishers))
