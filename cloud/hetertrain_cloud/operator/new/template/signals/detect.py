import sys

import hetertrain

config, source = [*sys.argv, None, None][1:3]  # python detect.py [SETTINGS_FILE [SOURCE]]
for each in hetertrain.predictions("{name}", config=config, signals=source):
    if each.status != "ok":
        print(each.reason, flush=True)
    elif each.outputs["score"] > 2 * each.release.figure("threshold"):
        print(f"fault at {each.time:.1f}: score {each.outputs['score']:.2f}", flush=True)
