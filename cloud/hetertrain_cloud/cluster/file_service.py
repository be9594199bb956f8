"""The server of files for a shared store: it serves from the cache, which a thread fills."""

import threading
from concurrent.futures import ThreadPoolExecutor

from sqlalchemy.exc import SQLAlchemyError

from hetertrain_cloud.aggregator.file_service import FileService
from hetertrain_cloud.cluster.publisher import reason_of
from hetertrain_cloud.control.bucket.objects import CONTROL, BucketStore
from hetertrain_cloud.control.bucket.opening import open_objects
from hetertrain_cloud.control.settings import CloudSettings
from hetertrain_core.base.errors import StoreError
from hetertrain_core.transport import mqtt

FETCHES_AT_ONCE = 4
FILES_MAX, REQUESTS_MAX = 64, 1000
"""Files that wait to be fetched, and requests that wait for each; other nodes ask again."""


class SharedFileService(FileService):
    """Answers a request for a file that is not cached once that has been fetched."""

    def __init__(self, settings: CloudSettings) -> None:
        objects = open_objects(settings, settings.open_database())
        assert objects is not None, "the settings name a store"
        self._files = BucketStore(objects, CONTROL)
        super().__init__(settings, self._files.directory)
        self._fetching = ThreadPoolExecutor(FETCHES_AT_ONCE, "fetch")
        self._lock = threading.Lock()
        self._waiting: dict[str, dict[str, mqtt.Received]] = {}
        """Requests by file and topic."""

    def run(self) -> None:
        """Serve until stopped."""
        try:
            super().run()
        finally:
            self._fetching.shutdown(wait=False, cancel_futures=True)

    def _miss(self, file: str, request: mqtt.Received) -> None:
        with self._lock:
            if file not in self._waiting and len(self._waiting) < FILES_MAX:
                self._waiting[file] = {}
                self._fetching.submit(self._fetch, file)
            if len(requests := self._waiting.get(file, {})) < REQUESTS_MAX:
                requests[request.topic] = request

    def _fetch(self, file: str) -> None:
        is_here = False
        try:
            if not (is_here := self._files.fetch(file) == self._files.directory / file):
                self._log.warning("file_unknown", file=file)
        except (StoreError, SQLAlchemyError) as error:
            self._log.error("file_not_served", file=file, error=reason_of(error))
        finally:
            with self._lock:
                requests = self._waiting.pop(file)
        for request in requests.values() if is_here else ():
            self._mailbox.put(request)
