"""Checks that the ranks of a job are in the same epoch.

Ranks in different epochs divide different orders, so their shares overlap. That happens if one
iterates by itself, leaves its loop alone, or selects another epoch.

A collective cannot check this, because it would hang a rank that iterates while the others wait
for it. Nor is it wrong for two ranks to be in different epochs at the same time, as one may only be
faster. They must agree at the same point of their program. The number of collectives that a process
group has begun, its *sequence number*, identifies such a point on all its ranks.

A rank makes a *claim* by storing its epoch in the job's store, under a key that names the point:

- If a group has had a collective during the pass, the point is the latest one.
- Otherwise it is the rank's first, second, ... distinct epoch since the peers' latest collective.

A rank that finds another epoch there adds its own. Each rank verifies its claims only when it is
asked for a batch after the next collective. That collective has synchronized the ranks, so all
raise the error, and none is left in a later one. NCCL only queues a collective, so a rank first
waits for its GPU. If no collective comes within `_INTERVAL` batches, or before the pass ends, a
rank verifies its claims anyway, and perhaps only the slower rank raises. A look makes no claim.

Gloo also counts point-to-point messages, so ranks can reach one sequence number in different
epochs. A claim of the first kind is therefore deleted once it is verified, and the key of the
second kind includes the number of earlier passes that had a collective.

With other backends, the latest claims stay in the store, where a slower rank can still find them.
"""

from __future__ import annotations

import collections
import contextlib
import threading
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch.distributed as dist

from .._errors import InvalidError

# A claim costs up to three requests to the store. A pass makes one for each of this many batches,
# and then once in as many, so a rank that begins a pass alone still meets a claim of the others.
_INTERVAL = 32
_SEPARATOR = " and "

PEERS = "peers"


class _Claim(NamedTuple):
    key: str
    epoch: str
    is_temporary: bool


class EpochCheck:
    """One rank's part in the check. Without groups, there is nothing to check.

    `groups` are by names that all their ranks use. That of all peers is `PEERS`. `wait` returns
    once the collectives that the caller has queued are complete.
    """

    def __init__(
        self,
        groups: Mapping[str, dist.ProcessGroup],
        store: Any = None,
        wait: Callable[[], None] | None = None,
    ) -> None:
        self._groups = groups
        self._store = store
        self._wait = wait
        self._epoch = 0
        self._numbers_at_start: dict[str, int] = {}  # of the current pass
        self._has_had_collective = False  # of all peers, in the current pass
        self._passes_with_collectives = 0
        self._collective = ""
        self._epochs_since_collective: dict[int, int] = {}  # the place of each
        self._claims: list[_Claim] = []  # that are not yet verified
        self._numbers_at_claims: dict[str, int] = {}
        self._postponements = 0  # of their verification
        self._verified = collections.deque[str]()  # the keys of temporary claims, oldest first
        has_gloo = any(group.name() == "gloo" for group in groups.values())
        self._max_verified = 0 if has_gloo else _INTERVAL
        self._conflict = ""

    def begin(self, epoch: int) -> None:
        """Note that a pass begins."""
        self._epoch = epoch
        self._numbers_at_start = self._sequence_numbers()
        self._passes_with_collectives += self._has_had_collective
        self._has_had_collective = False

    def claim(self, batches: int, is_last: bool) -> None:
        """Note that the caller has received this many batches of the pass."""
        is_due = is_last or 1 < batches < _INTERVAL or batches % _INTERVAL == 0
        if not self._groups or not is_due:
            return
        numbers = self._sequence_numbers()
        self._numbers_at_claims = numbers
        for name, number in numbers.items():
            if number > self._numbers_at_start[name]:
                self._publish(f"step/{name}/{number}", is_temporary=True)
        if numbers[PEERS] > self._numbers_at_start[PEERS]:
            self._has_had_collective = True
        elif batches <= 2:
            self._publish(self._key_of_pass(numbers[PEERS]), is_temporary=False)

    def verify(self, is_end: bool = False) -> None:
        """Raise `InvalidError` if a peer has claimed another epoch, and so on until `resolve`.

        `is_end` says that the caller has asked for a batch after the last one of a pass.
        """
        if self._claims:
            if self._sequence_numbers() != self._numbers_at_claims:
                if self._wait:
                    self._wait()
                self._verify_claims()
            elif is_end or self._postponements == _INTERVAL:
                self._verify_claims()
            else:
                self._postponements += 1
        if self._conflict:
            raise InvalidError(
                f"the ranks are in the epochs {self._conflict}, so their samples overlap; change "
                "the script so that, after only some ranks have taken more than one batch, all "
                "call torch.distributed.barrier, and then set_epoch with the same epoch"
            )

    def resolve(self) -> None:
        """Note that the caller has selected an epoch."""
        self._conflict = ""

    def _verify_claims(self) -> None:
        self._postponements = 0
        while self._claims:
            claim = self._claims.pop()
            with contextlib.suppress(dist.DistError):
                epochs = self._setdefault(claim)
                if epochs != claim.epoch:
                    self._conflict = epochs
                elif claim.is_temporary:
                    self._verified.append(claim.key)
                if len(self._verified) > self._max_verified:
                    self._store.delete_key(self._verified.popleft())

    def _key_of_pass(self, number: int) -> str:
        collective = f"{self._passes_with_collectives}/{number}"
        places = self._epochs_since_collective
        if collective != self._collective:
            self._collective = collective
            places.clear()
        place = places.setdefault(self._epoch, len(places))
        return f"pass/{collective}/{place}"

    def _publish(self, key: str, is_temporary: bool) -> None:
        claim = _Claim(key, str(self._epoch), is_temporary)
        if claim in self._claims:
            return
        # The rank that serves the store may already have finished the job.
        with contextlib.suppress(dist.DistError):
            epochs = self._setdefault(claim).split(_SEPARATOR)
            if claim.epoch not in epochs:
                self._store.set(key, _SEPARATOR.join(sorted([*epochs, claim.epoch], key=int)))
            self._claims.append(claim)

    def _setdefault(self, claim: _Claim) -> str:
        """Return the epochs under a claim's key. Unlike the store's `get`, it never waits."""
        epochs: bytes = self._store.compare_set(claim.key, "", claim.epoch)
        return epochs.decode()

    def _sequence_numbers(self) -> dict[str, int]:
        return {name: _sequence_number(group) for name, group in self._groups.items()}


def _sequence_number(group: Any) -> int:
    """Return a group's sequence number, or zero if that says nothing about the caller."""
    if threading.current_thread() is not threading.main_thread():
        return 0  # a thread that fetches ahead is not ordered with the training loop's collectives
    try:
        return int(group._get_sequence_number_for_group())
    except RuntimeError:  # the backend does not count
        return 0
