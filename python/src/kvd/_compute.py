"""The implementation of `Client.get_or_compute`.

A call gets its keys, computes the missing values and puts them. The cluster only saves time, so an
outage must cost little of it. Requests have a bounded size, which makes each response a sign of
progress, and a `StallLimit` ends the wait for one. After a failure, a `Breaker` lets later calls
skip the cluster. Gets and puts have one each, because a cluster that is full still has hits.
"""

from __future__ import annotations

import functools
import itertools
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

from ._batch import Fetcher, batched, put_batch
from ._breaker import OUTAGE_ERRORS, Breaker, SharedNumbers
from ._connection import Connection, Op, Pool, Scope, StallLimit
from ._encoding import decode, encode
from ._errors import ConflictError, Error, ExhaustedError, InvalidError
from ._log import counted, log
from ._types import decode_key, write_options

K = TypeVar("K")

STALL_SECONDS = 5.0
"""The `StallLimit` of a call. It exceeds the time in which a value on a silent host misses."""

_REQUEST_KEYS = 512
_GET_BYTES = 16 << 20
_PUT_BYTES = 4 << 20
_SAME_OUTAGE_NS = 60 * 10**9  # failures that follow each other within this time get one warning

# These are indexes of the shared numbers.
_SKIP_GETS, _SKIP_PUTS, _BYPASSED, _LAST_FAILURE_NS, _UNCOUNTED_MISSES = range(5)

_Pair = tuple[bytes, bytes]  # a key and its encoded value


class ComputeCache:
    """Uses a client's namespace as a cache of computed values. It is safe for concurrent use."""

    def __init__(self, pool: Pool, namespace: str) -> None:
        self._pool = pool
        self._namespace = namespace
        self._numbers = SharedNumbers()
        self._gets = Breaker(self._numbers, _SKIP_GETS)
        self._puts = Breaker(self._numbers, _SKIP_PUTS)

    @property
    def bypassed(self) -> int:
        """See `Stats.bypassed`."""
        return self._numbers.get(_BYPASSED)

    @property
    def is_skipping(self) -> bool:
        """Whether calls skip the cluster, because it is down."""
        return self._gets.is_open

    def close(self) -> None:
        self._gets.stop_probe()
        self._puts.stop_probe()

    def connect(self) -> None:
        """Connect now if the cluster is available, and otherwise in the background."""
        try:
            self._connect()
        except OUTAGE_ERRORS as error:
            self._open(self._gets, error)
            self._gets.probe(self._connect)

    def get_or_compute(
        self,
        scope: Scope,
        keys: list[bytes],
        compute: Callable[[list[int]], Iterable[object]],
        device: Any,
    ) -> list[Any]:
        """Return the value of each key. `compute` gets the positions of the missing ones."""
        positions: dict[bytes, list[int]] = {}
        for position, key in enumerate(keys):
            positions.setdefault(key, []).append(position)
        results: list[Any] = [None] * len(keys)

        def set_results(key: bytes, data: bytes | memoryview) -> None:
            # Each occurrence of a key gets its own copy, which the caller may change in place.
            for position in positions[key]:
                results[position] = decode(key, data, device)

        limit = StallLimit(STALL_SECONDS)
        for key, view in self._get_or_skip(scope, list(positions), limit):
            set_results(key, view)
        missing = [key for key, (first, *_) in positions.items() if results[first] is None]
        if not missing:
            return results

        values = compute([positions[key][0] for key in missing])
        computed = _encode_all(missing, values)
        for key, data in computed:
            set_results(key, data)
        stored = self._put_or_skip(scope, computed, limit)
        if stored < len(computed):
            self._numbers.add(_BYPASSED, len(computed) - stored)
            self._numbers.swap(_LAST_FAILURE_NS, time.monotonic_ns())
        return results

    def _get_or_skip(
        self, scope: Scope, keys: list[bytes], limit: StallLimit
    ) -> Iterator[tuple[bytes, memoryview]]:
        """Yield the keys that the cluster has, with their values, until it fails."""
        unanswered = len(keys)
        for batch in batched(keys, _REQUEST_KEYS):
            if not self._gets.is_open:
                try:
                    self._count_skipped(limit)
                    yield from self._get(scope, batch, limit)
                    unanswered -= len(batch)
                    continue
                except (*OUTAGE_ERRORS, ExhaustedError) as error:
                    self._open(self._gets, error)
            self._numbers.add(_UNCOUNTED_MISSES, unanswered)
            self._gets.probe(functools.partial(self._probe_gets, scope, batch))
            return

    def _count_skipped(self, limit: StallLimit) -> None:
        """Report the gets of an outage as misses, so that the hit rate is the one that jobs see."""
        if not self._numbers.get(_UNCOUNTED_MISSES):
            return
        misses = self._numbers.swap(_UNCOUNTED_MISSES, 0)
        try:
            with limit.apply():
                self._pool.run(Connection.call, Op.COUNT_MISSES, (), misses)
        except Error:
            self._numbers.add(_UNCOUNTED_MISSES, misses)
            raise

    def _put_or_skip(self, scope: Scope, pairs: list[_Pair], limit: StallLimit) -> int:
        """Store values until the cluster fails, and return how many of them it has."""
        stored = 0
        for batch in batched(pairs, _REQUEST_KEYS, _size_of, _PUT_BYTES):
            if self._gets.is_open or limit.is_exceeded:
                break
            unskipped = self._unskipped(batch)
            failures = self._put(unskipped, limit) if unskipped else []
            stored += len(unskipped) - len(failures)
            if failures:
                self._skip_later_puts(scope, failures)
        return stored

    def _unskipped(self, pairs: list[_Pair]) -> list[_Pair]:
        """Return the pairs that the breaker lets through. Its probe gets the smallest other one."""
        min_size = self._puts.min_skipped_size
        if not min_size:
            return pairs
        if skipped := [pair for pair in pairs if _size_of(pair) >= min_size]:
            self._puts.probe(functools.partial(self._probe_puts, min(skipped, key=_size_of)))
        return [pair for pair in pairs if _size_of(pair) < min_size]

    def _skip_later_puts(self, scope: Scope, failures: list[tuple[_Pair, Error]]) -> None:
        outages = [failure for failure in failures if not isinstance(failure[1], ExhaustedError)]
        if outages:
            pair, error = outages[0]
            self._open(self._puts, error)
            self._gets.open()  # the next get would probably stall too
            self._gets.probe(functools.partial(self._probe_gets, scope, [pair[0]]))
        else:
            pair, error = min(failures, key=lambda failure: _size_of(failure[0]))
            self._puts.open(_size_of(pair))
            self._warn(
                f"get_or_compute does not cache values of {_size_of(pair):,} bytes or more in "
                f"{self._namespace!r} while there is no room for them: {error}"
            )
        self._puts.probe(functools.partial(self._probe_puts, pair))

    def _open(self, breaker: Breaker, cause: Error) -> None:
        breaker.open()
        self._warn(
            f"get_or_compute does not cache values in {self._namespace!r} until the cluster "
            f"recovers: {cause}"
        )

    def _warn(self, message: str) -> None:
        """Log the first failure of an outage."""
        now = time.monotonic_ns()
        previous = self._numbers.swap(_LAST_FAILURE_NS, now)
        if not previous or now - previous > _SAME_OUTAGE_NS:
            log.warning("%s", message)

    def _connect(self) -> None:
        with StallLimit(STALL_SECONDS).apply():
            self._pool.connect()

    def _get(
        self, scope: Scope, keys: list[bytes], limit: StallLimit
    ) -> list[tuple[bytes, memoryview]]:
        fetcher = Fetcher(self._pool, scope, None, views=True, max_bytes=_GET_BYTES)
        with limit.apply():
            views = fetcher.fetch(keys)
        return [(key, view) for key, view in zip(keys, views, strict=True) if view is not None]

    def _put(self, pairs: list[_Pair], limit: StallLimit) -> list[tuple[_Pair, Error]]:
        """Return the pairs that an outage or a lack of room has kept out. Raise other errors."""
        # If another process has been faster, its value stays. An immutable namespace requires that.
        options = write_options(if_absent=True)
        with limit.apply():
            results = put_batch(self._pool, pairs, options, _PUT_BYTES)
        failures: list[tuple[_Pair, Error]] = []
        for pair, result in zip(pairs, results, strict=True):
            if isinstance(result, (*OUTAGE_ERRORS, ExhaustedError)):
                failures.append((pair, result))
            elif isinstance(result, Error) and not isinstance(result, ConflictError):
                raise result
        return failures

    def _probe_gets(self, scope: Scope, keys: list[bytes]) -> None:
        self._get(scope, keys, StallLimit(STALL_SECONDS))

    def _probe_puts(self, pair: _Pair) -> None:
        for _, error in self._put([pair], StallLimit(STALL_SECONDS)):
            raise error


def _size_of(pair: _Pair) -> int:
    return len(pair[1])


def compute_values(
    compute: Callable[[list[K]], Iterable[object]], keys: list[K]
) -> Iterator[object]:
    """Yield the results of a user's function, or raise if they may not match the keys."""
    argument = keys.copy()
    values = compute(argument)
    is_unordered = isinstance(values, Mapping | set | frozenset)
    if is_unordered or isinstance(values, bytes | str) or not isinstance(values, Iterable):
        raise TypeError(
            f"compute must return one value for each key, as a list, not {type(values).__name__}"
        )
    if isinstance(values, tuple) and _are_batches(values, len(keys)):
        raise InvalidError(
            "compute returned a tuple of different arrays that each have a row for every key; "
            "return a list with one value for each key, such as a dictionary of that key's rows"
        )
    yield from values
    if argument != keys:  # a generator can change the list until it ends
        raise InvalidError(
            "compute has changed its list of keys; return the values in the given order"
        )


def _are_batches(items: tuple[Any, ...], rows: int) -> bool:
    """Report whether a tuple is like `(embeddings, mask)`, and not like the rows of one array."""
    if not all(tuple(getattr(item, "shape", ()))[:1] == (rows,) for item in items):
        return False
    kinds = {(type(item), tuple(item.shape), getattr(item, "dtype", None)) for item in items}
    return len(kinds) > 1


def _encode_all(keys: list[bytes], values: Iterable[object]) -> list[_Pair]:
    """Pair the keys with the encoded results of `compute`."""
    remaining = iter(values)
    pairs = []
    # Each value is encoded before the next is taken, because a generator may reuse its buffer.
    for key, value in zip(keys, remaining, strict=False):
        try:
            pairs.append((key, encode(value)))
        except (TypeError, InvalidError) as error:
            raise type(error)(f"encode the value of {decode_key(key)!r:.200}: {error}") from None
    has_surplus = bool(list(itertools.islice(remaining, 1)))
    if has_surplus or len(pairs) < len(keys):
        returned = "more values" if has_surplus else counted(len(pairs), "value")
        raise InvalidError(f"compute got {counted(len(keys), 'key')}, but returned {returned}")
    return pairs
