"""The tools of `script/docs` and `script/screenshots`. Only a checkout has them, not the wheel."""
