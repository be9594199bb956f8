"""One month's application in one car: ``python app.py MONTH CAR``."""

import sys
import time
from itertools import count

from drives import CLASSES, SIGNALS, drive

import hetertrain

month, car, shown = int(sys.argv[1]), sys.argv[2], None
interfaces = [{"signals": list(SIGNALS[month]), "classes": CLASSES[month]}]
with hetertrain.runner("style", config=f"{car}/hetertrain.toml", interfaces=interfaces) as model:
    for key in count():
        signals, styles = drive(month, key, 20)
        prediction = model.predict(signals, key=key)
        if prediction.outputs:
            model.observe(key, styles)
            if shown != (shown := prediction.release.manifest["number"]):
                print(f"{car} runs release {shown}", flush=True)
        time.sleep(0.5)
