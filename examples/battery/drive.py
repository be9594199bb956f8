"""Stands in for the buses of some cars: ``python drive.py car-1 car-2`` writes ``car-1.json``, ….

The cars drive for four seconds, and park for three. It is winter while the file ``winter`` exists.
The file ``frost`` brings a cold in which the resistance is three times what winter suggests.
"""

import json
import random
import sys
import time
from pathlib import Path

chance = random.Random(1)
while True:
    for _ in range(80):
        temperature = -30 if Path("frost").exists() else -10 if Path("winter").exists() else 20
        resistance = 0.1 * (1 + (20 - temperature) / 30) * (3 if temperature < -20 else 1)
        for car in sys.argv[1:]:
            current = chance.uniform(0, 200)
            signals = {
                "Battery.Current": current,
                "Battery.Temperature": temperature,
                "Battery.Voltage": 380 - resistance * current + chance.gauss(0, 0.5),
            }
            Path(f"{car}.tmp").write_text(json.dumps(signals))
            Path(f"{car}.tmp").replace(f"{car}.json")
        time.sleep(0.05)
    time.sleep(3)
