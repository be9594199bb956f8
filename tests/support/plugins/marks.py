"""Recognises a file whose tests are all slow."""

import re

SLOW_FILE = re.compile(r"^pytestmark = (\[\n    )?.*mark\.slow", re.MULTILINE)
