"""Property tests write their files to memory."""

from tests.support.machine.memory_files import tmp_path

__all__ = ["tmp_path"]
