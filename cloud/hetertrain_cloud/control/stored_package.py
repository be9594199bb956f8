"""A package in the cloud's store, whose code the control plane runs in a sandbox."""

from dataclasses import dataclass
from pathlib import Path

from hetertrain._sandbox.sandbox import kernel_refusal
from hetertrain._sandbox.stages import InconclusiveError, check_room
from hetertrain_core.base.errors import StoreError, TaskError
from hetertrain_core.protocol.frames import read_head
from hetertrain_core.releases.messages import TaskPackage
from hetertrain_core.releases.packages.packages import unpack_archive
from hetertrain_core.storage.stored_files import StoredFile


@dataclass(frozen=True, slots=True)
class StoredPackage:
    """A package's file, and the kernels on which its code may run."""

    file: Path
    allow_older_landlock: bool

    def unpack(self, folder: Path) -> None:
        """Verify the file, and write its code into a new folder.

        Raises:
            FrameError: the file is no package.
            InconclusiveError: this kernel cannot hold its sandbox.
            NoRoomError: the disk is full.
            TaskError: it is damaged.
        """
        if refusal := kernel_refusal(allow_older_landlock=self.allow_older_landlock):
            raise InconclusiveError(f"the cloud cannot run the task: {refusal}")
        try:
            size_bytes = StoredFile(self.file).size_bytes
        except StoreError as error:
            raise TaskError(f"{error}; copy it from a backup") from error
        with self.file.open("rb") as file:
            read_head(TaskPackage, file, size_bytes)
        try:
            unpack_archive(self.file, folder)
        except TaskError as error:
            check_room(str(error), folder)
            raise
