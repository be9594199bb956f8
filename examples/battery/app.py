"""The vehicle's application: ``python app.py SETTINGS_FILE`` prints its error now and then."""

import sys

import hetertrain

errors = []
for each in hetertrain.predictions("battery", config=sys.argv[1]):
    errors += [abs(outcome.predicted - outcome.actual) for outcome in each.outcomes]
    if len(errors) >= 50:
        print(
            f"version {each.release.version}: off by {sum(errors) / len(errors):.1f} V", flush=True
        )
        errors.clear()
