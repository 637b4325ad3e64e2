"""Searches the files of a deletion log for the records of one account. All functions block.

Every file is read, because a clock that was set back leaves the lines out of order.
"""

from __future__ import annotations

import heapq
import json
import time
from collections.abc import Iterator
from itertools import pairwise

from mailraft.internal.v1 import deletion_log_service_pb2 as pb
from mailraft.node.audit import lines
from mailraft.node.audit.files import FileSeries
from mailraft.node.audit.lines import LogGap
from mailraft.node.audit.writer import DeletionLogWriter

LIMIT_MAX = 1_000
RESPONSE_MAX_BYTES = 3 * 1024 * 1024
PROBLEMS_MAX = 10
_GAP_TEXT = f',"action":"{lines.GAP}",'.encode()


class DeletionSearch:
    """One search, which gives up at `deadline_s` on the monotonic clock and then says so."""

    def __init__(
        self, writer: DeletionLogWriter, request: pb.ListDeletionsRequest, deadline_s: float
    ) -> None:
        self._writer = writer
        self._request = request
        self._deadline_s = deadline_s
        self._since = lines.format_time(request.since_ms)
        self._until = lines.format_time(request.until_ms) if request.until_ms else None
        self._response = pb.ListDeletionsResponse()
        # This heap holds the newest lines, each with its time and its position in the search.
        self._newest: list[tuple[str, int, bytes]] = []
        self._position = 0
        self._gaps: dict[str, pb.DeletionLogGap] = {}  # The key is the reason.
        self._problems: dict[str, None] = {}

    def run(self) -> pb.ListDeletionsResponse:
        self._writer.flush()
        for gap in self._writer.list_unwritten_gaps():
            self._add_gap(gap)
        # The main series comes second, because it counts the bulk files that vanish meanwhile.
        for series in (self._writer.bulk, self._writer.main):
            try:
                self._search_series(series)
            except OSError as error:
                self._problems[f"cannot read {error.filename}: {error.strerror}"] = None
        self._add_records()
        self._response.gaps.extend(self._gaps.values())
        self._response.problems.extend(list(self._problems)[:PROBLEMS_MAX])
        return self._response

    def _search_series(self, series: FileSeries) -> None:
        numbers = series.list_numbers()
        for number, following in pairwise(numbers):
            if following != number + 1:
                self._problems[f"the file {series.get_path(number + 1)} is missing"] = None
        for number in reversed(numbers):
            if time.monotonic() >= self._deadline_s:
                self._problems["the search did not finish in time"] = None
                return
            path = series.get_path(number)
            try:
                data = path.read_bytes()
            except FileNotFoundError:
                return  # A rotation has just removed this file and the older ones.
            except OSError as error:
                self._problems[f"cannot read {path}: {error.strerror}"] = None
                continue
            try:
                self._search_file(data)
                if series is self._writer.main and data:
                    self._response.start_ms = lines.parse_time_ms(lines.get_time(data))
                    self._response.is_rotated = number > 1
            except ValueError, KeyError, TypeError:
                self._problems[f"the file {path} is damaged"] = None

    def _search_file(self, data: bytes) -> None:
        gap_lines = []
        for account in (self._request.account_id, lines.ALL_ACCOUNTS):
            for line in _find_lines(data, lines.encode_account(account)):
                if _GAP_TEXT in line:
                    gap_lines.append(line)
                elif not lines.is_start(line):
                    self._add_line(line)
        for line in gap_lines:
            self._add_gap(LogGap.from_record(json.loads(line)))

    def _add_line(self, line: bytes) -> None:
        line_time = lines.get_time(line)
        if line_time < self._since or (self._until is not None and line_time > self._until):
            return
        self._position -= 1
        heapq.heappush(self._newest, (line_time, self._position, line))
        if len(self._newest) > self._request.limit:
            heapq.heappop(self._newest)
            self._response.has_more = True

    def _add_gap(self, gap: LogGap) -> None:
        """Merge a gap that concerns the request with the others that have the same reason."""
        request = self._request
        if gap.account not in (request.account_id, lines.ALL_ACCOUNTS):
            return
        if gap.until_ms < request.since_ms or 0 < request.until_ms < gap.from_ms:
            return
        first = pb.DeletionLogGap(reason=gap.reason, from_ms=gap.from_ms)
        merged = self._gaps.setdefault(gap.reason, first)
        merged.from_ms = min(merged.from_ms, gap.from_ms)
        merged.until_ms = max(merged.until_ms, gap.until_ms)
        merged.count += gap.count

    def _add_records(self) -> None:
        records = []
        size_bytes = 0
        for _, _, line in sorted(self._newest, reverse=True):
            size_bytes += len(line)
            if size_bytes > RESPONSE_MAX_BYTES:
                self._response.has_more = True
                break
            try:
                text = line.decode()
                json.loads(text)
            except ValueError:
                self._problems["a record of this account is damaged"] = None
            else:
                records.append(text)
        self._response.records.extend(reversed(records))


def _find_lines(data: bytes, text: bytes) -> Iterator[bytes]:
    """Yield the complete lines that contain a text, the last one first."""
    end = data.rfind(b"\n") + 1  # The writer may be in the middle of a further line.
    while (found := data.rfind(text, 0, end)) >= 0:
        end = data.rfind(b"\n", 0, found) + 1
        yield data[end : data.index(b"\n", found)]
