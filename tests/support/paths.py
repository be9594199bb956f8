"""Where the checkout is, for tests at any depth."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PARTS = ("shared", "cloud", "edge", "vehicle", "lab")
