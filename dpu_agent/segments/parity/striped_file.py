"""One segment as a file in each directory.

Both superblocks are mirrored. Behind them, a *stripe* is one page of each file: consecutive pages
of the segment, and their parity. A write begins a stripe and fills its last one with zeros.
"""

from __future__ import annotations

import errno
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments import layout
from dpu_agent.segments.direct_file import (
    DescriptorFile,
    SegmentFile,
    aligned_buffer,
    failure_of,
    spans_of,
)
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES, SegmentState, Vouch, padded
from dpu_agent.segments.parity.erasure import Columns, StripeCode
from dpu_agent.segments.parity.stripe_set import StripeSet
from dpu_agent.segments.state import FULL_DISK
from dpu_agent.segments.writes._page_kernels import deal_pages
from kvlane.base.system.anonymous_pages import anonymous_memory
from kvlane.kernels.native.records import Address

_STAGED_BYTES = 8 << 20
"""Transfers pass a buffer of this size, in which each file's pages are adjacent."""
Failures = dict[int, OSError]
Piece = tuple[int, Columns]
"""Some pages of a caller's buffer, behind the number of the first one in the staged stripes."""


class Stripes:
    """The means that all files of one log share."""

    def __init__(self, directories: StripeSet, depth: int) -> None:
        self.directories, self.code = directories, StripeCode(directories.data, directories.parity)
        self.at_once = _STAGED_BYTES // (self.code.width * PAGE_BYTES)
        """The stripes that one buffer holds."""
        self.threads = ThreadPoolExecutor(depth * self.code.width, "segments-stripe")
        self._buffers: list[Columns] = []
        self.before_close: Callable[[], None] = lambda: None
        """Is called between the removal of a file from ``descriptors`` and its closing."""

    @contextmanager
    def staged(self, count: int) -> Iterator[Columns]:
        """Lend aligned memory for some stripes, by column, stripe and byte."""
        nbytes = self.code.width * count * PAGE_BYTES
        try:
            buffer = (self._buffers if count <= self.at_once else []).pop()
        except IndexError:
            buffer = anonymous_memory(max(nbytes, _STAGED_BYTES))
        yield buffer[:nbytes].reshape(self.code.width, count, PAGE_BYTES)
        if count <= self.at_once:
            self._buffers.append(buffer)

    def on_each(self, work: Callable[[int], object], numbers: Sequence[int]) -> Failures:
        """Work for all numbers at once, and return the errors."""
        others = [self.threads.submit(failure_of, work, each) for each in numbers[1:]]
        errors = [failure_of(work, each) for each in numbers[:1]] + [f.result() for f in others]
        return {each: error for each, error in zip(numbers, errors, strict=True) if error}


class _Admission:
    """Admits any number of transfers, or one user alone."""

    def __init__(self) -> None:
        self._changed, self._inside, self._waiting = threading.Condition(), 0, 0
        self._is_shut = False

    @contextmanager
    def shared(self) -> Iterator[None]:
        with self._changed:
            self._waiting += 1
            self._changed.wait_for(lambda: not self._is_shut)
            self._waiting, self._inside = self._waiting - 1, self._inside + 1
        try:
            yield
        finally:
            with self._changed:
                self._inside -= 1
                self._changed.notify_all()

    @contextmanager
    def alone(self) -> Iterator[None]:
        with self._changed:
            self._changed.wait_for(lambda: not (self._is_shut or self._waiting))
            self._is_shut = True
            self._changed.wait_for(lambda: not self._inside)
        try:
            yield
        finally:
            with self._changed:
                self._is_shut = False
                self._changed.notify_all()


class StripedFile:
    """A ``SegmentFile`` that works while at most ``parity`` directories are lost."""

    def __init__(self, stripes: Stripes, number: int, files: dict[int, SegmentFile]) -> None:
        """``files`` are by position. The number turns the columns, so all devices serve reads."""
        self._stripes, self._set, self._code = stripes, stripes.directories, stripes.code
        self._files, self._admission, width = files, _Admission(), stripes.code.width
        self._positions = [(number + column) % width for column in range(width)]
        self._geometry = bytes((self._code.data, width - self._code.data))
        self.file_bytes = max((file.nbytes() for file in files.values()), default=0)
        self.read_errors = 0
        """Grows when a read of any file fails, even if parity stands in."""
        self.descriptors = np.full(self._code.data, -1, np.int64)
        """The descriptor of each data column for a ``SegmentMap``, or -1."""
        self._note_descriptors()

    def _note_descriptors(self) -> None:
        for column in range(self._code.data):
            file = self._files.get(self._positions[column])
            self.descriptors[column] = (
                file.descriptors[0] if isinstance(file, DescriptorFile) else -1
            )

    def nbytes(self) -> int:
        """Return the length of the segment."""
        return FIRST_BATCH + (self.file_bytes - FIRST_BATCH) * self._code.data

    def read(self, buffers: Sequence[memoryview], offset: int) -> None:
        """Read data pages; parity stands in for those that are lost or unreadable."""
        with self._admission.shared():
            if offset < FIRST_BATCH:
                pages = (layout.with_stripes(page, b"") for page in self._superblocks()[0])
                buffers[0][:] = b"".join(pages)[offset:][: len(buffers[0])]
                return
            for first, count, pieces in self._cut(buffers, offset):
                page, data = pieces[0][0], self._code.data
                length = min(data, sum(len(pages) for _, pages in pieces))
                with self._stripes.staged(count) as stage:
                    self._gather(stage, first, [(page + n) % data for n in range(length)])
                    for staged, own in _pairs(stage[:data], pieces):
                        own[...] = staged

    def write(self, buffers: Sequence[memoryview], offset: int) -> None:
        """Write one superblock, or whole stripes."""
        if offset < FIRST_BATCH:
            self._set.record_for_superblocks()
        else:
            self._set.record()
        with self._admission.shared():
            if offset < FIRST_BATCH:
                page = _aligned(layout.with_stripes(bytes(buffers[0]), self._geometry))
                self._change(lambda _, file: file.write([page], offset), range(self._code.width))
                return
            data, spans, at_once = self._code.data, spans_of(buffers), self._stripes.at_once
            first, skipped = divmod((offset - FIRST_BATCH) // PAGE_BYTES, data)
            assert not skipped, "a batch begins a stripe"
            stripes = -(-int(spans[:, 1].sum()) // (data * PAGE_BYTES))
            for done in range(0, stripes, at_once):
                with self._stripes.staged(count := min(at_once, stripes - done)) as stage:
                    deal_pages(spans, done * data, Address(stage.ctypes.data), data, count)
                    self._code.encode(stage)
                    self._put(stage, first + done, range(self._code.width))

    def sync(self) -> None:
        """Sync all files, and record the directories that are lost."""
        with self._admission.shared():
            self._change(lambda _, file: file.sync(), range(self._code.width), is_sync=True)
        self._set.record_for_superblocks()

    def record_losses(self) -> None:
        """Make the lost directories stale, because their pages of this file may be torn."""
        self._set.record()

    def close(self) -> None:
        """Close all files."""
        for position in list(self._files):
            self.detach(position)

    # Repairs

    def read_with_parity(self, buffer: memoryview, offset: int) -> bool:
        """Read whole stripes, and return whether all their pages are readable and agree."""
        code = self._code
        for first, count, pieces in self._cut([buffer], offset):
            with self._admission.shared(), self._stripes.staged(count) as stage:
                present = self._readable()
                if len(present) < code.width or self._get(stage, first, present):
                    return False
                parity = stage[code.data :].view(np.uint64)
                stored = parity.copy()
                code.encode(stage)
                if not np.array_equal(parity, stored):
                    return False
                for staged, own in _pairs(stage[: code.data], pieces):
                    own[...] = staged
        return True

    def repair(self, offset: int, nbytes: int, vouch: Vouch) -> bytes | None:
        """Return the bytes that ``vouch`` accepts, and mend the data pages that have them."""
        data, page = self._code.data, (offset - FIRST_BATCH) // PAGE_BYTES
        first, skipped = divmod(page, data)
        count = -(-(skipped + nbytes // PAGE_BYTES) // data)
        with self._admission.shared(), self._stripes.staged(count) as stage:
            if len(present := self._readable()) < data:
                return None
            is_unread = np.zeros((count, self._code.width), np.bool_)
            # Bad sectors in different stripes must not add up to lost columns.
            for row in range(count) if self._get(stage, first, present) else ():
                stage[:, row] = 0
                with suppress(OSError):  # the vouched pages may be the readable ones
                    unread = self._gather(stage[:, row : row + 1], first + row, present)
                    is_unread[row, list(unread)] = True
            for guess in self._code.guesses(stage, present):
                found: bytes = guess.transpose(1, 0, 2).tobytes()[skipped * PAGE_BYTES :][:nbytes]
                if length := vouch(found):
                    break
            else:
                return None
            is_bad = np.zeros((count, self._code.width), np.bool_)
            numbers = np.arange(skipped, skipped + padded(length) // PAGE_BYTES)
            is_bad[numbers // data, numbers % data] = True
            is_bad[:, :data] &= (guess != stage[:data]).any(axis=2).T | is_unread[:, :data]
            stage[:data] = guess
            with suppress(OSError):  # the caller has its bytes all the same
                self._mend(stage, first, is_bad.T)
        return found

    def renew(self, offset: int, right: memoryview, unsure: Collection[range] = ()) -> None:
        """Make whole stripes hold these bytes and their parity, unless they touch ``unsure``."""
        code, stripe_bytes = self._code, self._code.data * PAGE_BYTES
        for first, count, pieces in self._cut([right], offset):
            staged = self._stripes.staged
            with self._admission.shared(), staged(count) as stage, staged(count) as stored:
                for target, own in _pairs(stage[: code.data], pieces):
                    target[...] = own
                code.encode(stage)
                failures = self._get(stored, first, self._readable())
                is_bad = (stage != stored).any(axis=2)
                is_bad[list(failures)] = True
                starts = FIRST_BATCH + (first + np.arange(count)) * stripe_bytes
                for each in unsure:
                    is_bad[:, (starts < each.stop) & (starts + stripe_bytes > each.start)] = False
                self._mend(stage, first, is_bad)

    def is_blank(self, offset: int, nbytes: int) -> bool:
        """Return whether whole stripes have only zeros, in their parity too."""
        stripe_bytes = self._code.data * PAGE_BYTES
        with self._admission.shared(), self._stripes.staged(nbytes // stripe_bytes) as stage:
            failures = self._get(stage, (offset - FIRST_BATCH) // stripe_bytes, self._readable())
            return not failures and not stage[self._readable()].any()

    def cut_positions(self) -> list[int]:
        """Return the positions whose file is shorter than the others."""
        with self._admission.shared():
            return [at for at, f in self._files.items() if f.nbytes() < max(self.file_bytes, 1)]

    def level_superblocks(self) -> bool:
        """Give all files the newest superblocks, and return whether any is valid.

        Else the loss of the only files with the newest would bring an older state back.
        """
        with self._admission.alone():
            pages, found = self._superblocks()
            both = _aligned(b"".join(pages))
            if behind := [c for c in self._written() if found.get(c) != bytes(both)]:
                self._set.record_for_superblocks()
                self._change(lambda _, file: file.write([both], 0), behind)
                self._change(lambda _, file: file.sync(), behind, is_sync=True)
                had = np.frombuffer(b"".join(found.values()), np.uint8).reshape(-1, 2, PAGE_BYTES)
                is_bad = had != np.frombuffer(both, np.uint8).reshape(2, PAGE_BYTES)
                self._set.count_repairs(int(is_bad.any(axis=2).sum()))
        return any(layout.revision_of(page) >= 0 for page in pages)

    # Rebuilding

    def attach(self, position: int, file: SegmentFile) -> None:
        """Write to one more file from now on."""
        with self._admission.alone():
            self._files[position] = file
            self._note_descriptors()

    def detach(self, position: int) -> None:
        """Close the file of a position."""
        if position in self._files:
            with self._admission.alone(), suppress(OSError):
                if (file := self._files.pop(position, None)) is not None:
                    self._note_descriptors()
                    self._stripes.before_close()
                    file.close()

    def used_stripes(self) -> int:
        """Return the number of stripes that may hold batches."""
        self.read([pages := aligned_buffer(FIRST_BATCH)], 0)
        made = layout.current_superblock(bytes(pages))
        if made is None or made.state is SegmentState.FREE:
            return 0
        summary_bytes = made.summary.entries * layout.SUMMARY_ENTRY.itemsize
        end = made.end + summary_bytes if made.state is SegmentState.SEALED else self.nbytes()
        return -(-(end - FIRST_BATCH) // (self._code.data * PAGE_BYTES))

    def fill(self, first: int, count: int) -> None:
        """Compute some stripes for the directories that are being rebuilt."""
        with self._admission.alone(), self._stripes.staged(count) as stage:
            wanted = [c for c in self._written() if self._positions[c] in self._set.filling]
            self._gather(stage, first, wanted)
            self._put(stage, first, wanted)

    # Columns

    def _written(self) -> list[int]:
        columns = enumerate(self._positions)
        return [c for c, at in columns if at in self._files and self._set.is_written(at)]

    def _readable(self) -> list[int]:
        lost = self._set.lost
        return [c for c, at in enumerate(self._positions) if at in self._files and at not in lost]

    def _cut(
        self, buffers: Sequence[memoryview], offset: int
    ) -> Iterator[tuple[int, int, list[Piece]]]:
        """Split a transfer into parts that fit a buffer: first stripe, stripes and pieces."""
        data, pieces = self._code.data, list[Piece]()
        first, at = divmod((offset - FIRST_BATCH) // PAGE_BYTES, data)
        most = self._stripes.at_once * data
        for buffer in buffers:
            pages = np.frombuffer(buffer, np.uint8).reshape(-1, PAGE_BYTES)
            while len(taken := pages[: most - at]):
                pieces.append((at, taken))
                at, pages = at + len(taken), pages[len(taken) :]
                if at == most:
                    yield first, most // data, pieces
                    first, at, pieces = first + most // data, 0, []
        if pieces:
            yield first, -(-at // data), pieces

    def _get(self, stage: Columns, first: int, columns: Sequence[int]) -> Failures:
        def read(column: int) -> None:
            file = self._files[self._positions[column]]
            file.read([stage[column].reshape(-1).data], FIRST_BATCH + first * PAGE_BYTES)

        failures = self._stripes.on_each(read, columns)
        if failures:
            self.read_errors += 1
        return failures

    def _put(self, stage: Columns, first: int, columns: Iterable[int]) -> None:
        offset = FIRST_BATCH + first * PAGE_BYTES
        self._change(lambda c, file: file.write([stage[c].reshape(-1).data], offset), columns)

    def _change(
        self,
        work: Callable[[int, SegmentFile], None],
        columns: Iterable[int],
        *,
        is_sync: bool = False,
    ) -> None:
        """Write or sync columns, and give up the directories that fail."""
        written = self._written()
        failures = self._stripes.on_each(
            lambda c: work(c, self._files[self._positions[c]]), [c for c in columns if c in written]
        )
        full = [] if is_sync else [c for c in failures if failures[c].errno in FULL_DISK]
        self._set.lose({self._positions[c]: failures[c] for c in failures if c not in full})
        if full:
            raise failures[full[0]]

    def _gather(self, stage: Columns, first: int, wanted: Sequence[int]) -> Failures:
        """Read or compute the wanted columns, and return the failed reads.

        Nothing is written: a page that is computed from a damaged one would replace a right one.
        """
        left, have, failures = self._readable(), list[int](), Failures()
        while missing := [c for c in wanted if c not in have]:
            if len(have) >= self._code.data:
                self._code.derive(stage, have[: self._code.data], missing)
                break
            asked = missing if set(missing) <= set(left) else left[: self._code.data - len(have)]
            if not asked:
                raise next(iter(failures.values()), OSError(errno.EIO, "too many files are lost"))
            failures |= self._get(stage, first, asked)
            have += [c for c in asked if c not in failures]
            left = [c for c in left if c not in asked]
        return failures

    def _mend(self, stage: Columns, first: int, is_bad: NDArray[np.bool_]) -> None:
        """Write the marked pages of the sound directories, and sync them."""

        def write(column: int, file: SegmentFile) -> None:
            edges = np.flatnonzero(np.diff(is_bad[column], prepend=0, append=0)).tolist()
            for start, end in zip(edges[::2], edges[1::2], strict=True):
                offset = FIRST_BATCH + (first + start) * PAGE_BYTES
                file.write([stage[column, start:end].reshape(-1).data], offset)
            file.sync()
            self._set.count_repairs(int(is_bad[column].sum()))

        if columns := [c for c in self._readable() if is_bad[c].any()]:
            self._set.record()
            self._change(write, columns, is_sync=True)

    def _superblocks(self) -> tuple[list[bytes], dict[int, bytes]]:
        """Return the newest page of each superblock, and the pages that each column has."""
        with self._stripes.staged(FIRST_BATCH // PAGE_BYTES) as stage:
            failures = self._get(stage, -stage.shape[1], columns := self._readable())
            found = {c: stage[c].tobytes() for c in columns if c not in failures}
        if not found:
            raise next(iter(failures.values()), OSError(errno.EIO, "all files are lost"))
        starts = range(0, FIRST_BATCH, PAGE_BYTES)
        votes = [Counter(each[at : at + PAGE_BYTES] for each in found.values()) for at in starts]
        return [max(each, key=partial(_rank, each)) for each in votes], found


def repaired(file: SegmentFile, offset: int, nbytes: int, vouch: Vouch) -> bytes | None:
    """Return pages that ``vouch`` accepts, from parity; None if there are none."""
    return file.repair(offset, nbytes, vouch) if isinstance(file, StripedFile) else None


def read_errors(file: SegmentFile) -> int:
    """Return a number that grows with the failed reads that parity may hide."""
    return file.read_errors if isinstance(file, StripedFile) else 0


def _rank(votes: Counter[bytes], page: bytes) -> tuple[int, int]:
    return layout.revision_of(page), votes[page]


def _aligned(pages: bytes) -> memoryview:
    (buffer := aligned_buffer(len(pages)))[:] = pages
    return buffer


def _pairs(data: Columns, pieces: Sequence[Piece]) -> Iterator[tuple[Columns, Columns]]:
    """Yield parts of the staged data columns, each with the caller's pages of the same shape."""
    stripes, width = data.transpose(1, 0, 2), len(data)
    for at, pages in pieces:
        while len(pages):
            stripe, column = divmod(at, width)
            if column or len(pages) < width:
                count = min(width - column, len(pages))
                yield stripes[stripe, column : column + count], pages[:count]
            else:
                count = len(pages) - len(pages) % width
                whole = pages[:count].reshape(-1, width, PAGE_BYTES)
                yield stripes[stripe : stripe + len(whole)], whole
            at, pages = at + count, pages[count:]
