"""Camera frames with their times and labels, as a data set that decodes them on demand."""

from __future__ import annotations  # `inspect.signature` must work without the late imports.

import operator
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, SupportsIndex, overload

import numpy as np
from numpy.typing import NDArray

from hetertrain._data.camera.clip import Clip, Size
from hetertrain._data.logs.log import Rows
from hetertrain._data.logs.split import is_held_out
from hetertrain._data.skipped import Skipped, report, without_repeats
from hetertrain_core.base.errors import LogError, NoDataError, SettingsError

if TYPE_CHECKING:
    from torch.utils.data import DataLoader

Item = tuple[NDArray[np.uint8], Rows]


def empty_index(num_frames: int, num_signals: int) -> NDArray[np.void]:
    """Return rows for frames: the time, the clip, the number and run in it, the trip and labels."""
    numbers = [(name, np.int32) for name in ("clip", "number", "run", "trip")]
    return np.zeros(num_frames, [("time", "f8"), *numbers, ("labels", "f4", (num_signals,))])


@dataclass(frozen=True, slots=True, eq=False)
class Frames:
    """A lazy PyTorch data set of labelled camera frames, which ``read_frames`` returns.

    An item is a pair of arrays: the upright RGB image as uint8 of shape (3, height, width), and
    its labels as float32 of shape (signals,). A slice, a Boolean mask or an array of indices
    selects frames without decoding them, as in ``frames[::30]``.

    Iteration and ``loader`` leave out a frame that turns out to be damaged or deleted, and count
    it in ``skipped``. Indexing such a frame raises ``LogError``.
    """

    size: Size
    """The height and width of each image, in pixels."""
    signals: tuple[str, ...]
    """The signals' names, in the order of each frame's labels."""
    num_unlabelled: int
    """The number of frames that ``read_frames`` left out because no trip labels them."""
    _index: NDArray[np.void] = field(repr=False)
    _clips: Sequence[Clip] = field(repr=False)
    _keys: Sequence[str] = field(repr=False)
    _unread: Sequence[Skipped] = field(repr=False)
    is_held_out: bool = False
    """Whether these frames are the held-out side of a ``split``."""

    @property
    def times(self) -> NDArray[np.float64]:
        """The time of each frame in seconds, on the clock of the trips, with shape (frames,)."""
        return np.array(self._index["time"], np.float64)

    @property
    def labels(self) -> Rows:
        """The signals at each frame's time, as finite float32 of shape (frames, signals)."""
        return np.array(self._index["labels"], np.float32)

    @property
    def skipped(self) -> tuple[Skipped, ...]:
        """A report for each file with warnings, or of which this process has skipped anything."""
        reports = [*self._unread, *(clip.skipped for clip in self._clips)]
        return tuple(filter(None, without_repeats(reports)))

    def __len__(self) -> int:
        return len(self._index)

    def __iter__(self) -> Iterator[Item]:
        return self._items(self._runs())

    @overload
    def __getitem__(self, index: int) -> Item: ...
    @overload
    def __getitem__(self, index: slice | Sequence[int] | NDArray[Any]) -> Frames: ...
    def __getitem__(self, index: Any) -> Item | Frames:
        if isinstance(index, slice):
            return replace(self, _index=self._index[index])
        if np.ndim(index) > 1:
            raise SettingsError("select frames along one axis, as with frames.labels[:, 0] > 5")
        if np.ndim(index):
            return replace(self, _index=self._index[np.asarray(index) if len(index) else []])
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: Sequence[SupportsIndex]) -> list[Item]:
        """Decode a ``DataLoader``'s batch without its unreadable frames, and each run only once."""
        places = [range(len(self))[operator.index(each)] for each in indices]
        part = self[ordered := sorted(set(places))]
        found = {ordered[place]: item for place, item in part._decode(part._runs())}
        if not found:
            raise LogError(part._loss())
        return [found[place] for place in places if place in found]

    def split(self, held_out: float = 0.2) -> tuple[Frames, Frames]:
        """Split the frames by the drives of their trips, exactly as ``Trips.split`` does.

        Args:
            held_out: the approximate fraction of drives to hold out, from 0 to 1.

        Returns:
            The training frames and the held-out frames. With few drives, one side may be empty.

        Raises:
            SettingsError: the frames were read without trips.
        """
        if not self.signals:
            raise SettingsError("frames are split by trip: pass trips to read_frames")
        sides = np.array([is_held_out(key, held_out) for key in self._keys], bool)
        is_held = sides[self._index["trip"]]
        return self[~is_held], replace(self[is_held], is_held_out=True)

    def thin(self, count: int) -> Frames:
        """Return evenly spread frames, so that an evaluation takes no longer as the video grows.

        Args:
            count: the most frames to keep.

        Raises:
            SettingsError: ``count`` is not a positive integer.
        """
        if not isinstance(count, int | np.integer) or count < 1:
            raise SettingsError(f"thin takes a number of frames, from 1: not {count!r}")
        places = np.linspace(0, len(self), min(count, len(self)), endpoint=False).astype(np.intp)
        # A run's first frame decodes fastest, so it stands for the first one chosen in that run.
        starts = self._runs()[:, 0]
        runs, firsts = np.unique(starts.searchsorted(places, "right") - 1, return_index=True)
        places[firsts] = starts[runs]
        return self[places]

    def loader(self, batch_size: int, *, shuffle: bool = False, **options: Any) -> DataLoader[Any]:
        """Return a ``DataLoader`` of images and labels, which decodes each frame once an epoch.

        Args:
            batch_size: the number of frames in a batch.
            shuffle: whether to decode short runs of frames in random order, and mix them in a
                buffer of at most 64 MiB. PyTorch's random state decides each epoch's order.
            options: further arguments of ``DataLoader``, such as ``num_workers`` or ``drop_last``.

        Raises:
            NoDataError: there is no frame, and these are not the held-out frames. A vehicle then
                tries again later.
        """
        from torch.utils.data import DataLoader

        from hetertrain._data.camera.stream import FrameStream

        if not len(self) and not self.is_held_out:
            raise NoDataError(
                "every frame so far is held out, or left out by the task: training needs more trips"
            )
        stream = FrameStream(
            self._runs(), self._items, self.size, shuffle, options.get("generator")
        )
        if (stride := stream.stride_to_mix) > 1:
            warning = (
                "Keyframes are too far apart for frames of this size to be shuffled well. Train on "
                f"frames[::{stride}], or record with more keyframes."
            )
            report(Skipped(str(self._clips[0].path.parent), warnings=(warning,)))
        return DataLoader(stream, batch_size, **options)

    def _runs(self) -> NDArray[np.intp]:
        """Return the first place and the end of each run, with shape (runs, 2)."""
        clips, runs, numbers = (
            np.diff(self._index[name], prepend=-1, append=-1) for name in ("clip", "run", "number")
        )
        edges = np.flatnonzero((clips != 0) | (runs != 0) | (numbers <= 0))
        return np.column_stack((edges[:-1], edges[1:]))

    def _items(self, runs: NDArray[np.intp]) -> Iterator[Item]:
        item = None
        for _, item in self._decode(runs):
            yield item
        if item is None and not self.is_held_out and np.diff(runs).sum() == len(self) > 0:
            raise NoDataError(f"none of the frames is readable; {self._loss()}").data_free(
                "none of the frames is readable"
            )

    def _decode(self, runs: Iterable[NDArray[np.intp]]) -> Iterator[tuple[int, Item]]:
        for first, end in runs:
            rows = self._index[first:end]
            places = {number: place for place, number in enumerate(rows["number"].tolist(), first)}
            for number, image in self._clips[rows["clip"][0]].read(list(places), self.size):
                place = places[number]
                yield place, (image.transpose(2, 0, 1).copy(), self._index["labels"][place].copy())

    def _loss(self) -> str:
        return str(self._clips[self._index["clip"][0]].skipped)
