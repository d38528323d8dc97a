"""How the ranks of a job agree on a revision. See docs/adr/0018-training-data.md."""

from __future__ import annotations

import json
import os
import weakref
from typing import Any, NamedTuple

import torch.distributed as dist

from ._errors import NotListedError, RevisionMismatchError
from ._sources import Listing
from ._types import decode_key


class Decision(NamedTuple):
    """The listing of a prefix that a job uses, and the rank that proposed it."""

    revision: str
    digest: str
    rank: int


class Claim:
    """One rank's listing of a prefix, to be compared with those of the other ranks.

    The first rank to write its listing to the process group's key-value store decides. Unlike a
    collective, that never waits, so ranks may create different datasets, in any order.
    """

    def __init__(self, listing: Listing) -> None:
        client = listing.client
        self._key = f"kvd/{client._pool.cluster}/{client.namespace}/{listing.prefix.hex()}"
        self._name = f"{decode_key(listing.prefix)!r} in namespace {client.namespace!r}"
        self._revision = listing.revision
        self._digest = listing.digest
        self._decision: Decision | None = None
        _claims.add(self)

    def __getstate__(self) -> dict[str, Any]:
        self.settle()
        return vars(self)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        _claims.add(self)

    def settle(self) -> Decision | None:
        """Return the job's decision, or None while there is no process group."""
        if self._decision is None and _has_store():
            store = dist.distributed_c10d._get_default_store()
            proposal = json.dumps([self._revision, self._digest, dist.get_rank()])
            self._decision = Decision(*json.loads(store.compare_set(self._key, "", proposal)))
        return self._decision

    def check(self) -> None:
        """Raise `RevisionMismatchError` if the job has decided on other samples."""
        # Revisions also differ if another prefix has been listed, so compare the digests.
        decision = self.settle()
        if decision and decision.digest != self._digest:
            raise RevisionMismatchError(
                f"the ranks disagree about {self._name}: this one listed revision "
                f"{self._revision}, but rank {decision.rank} listed {decision.revision}; restart "
                "the job, or give all ranks the same revision="
            )


def common_revision(listings: list[Listing]) -> str:
    """Return a revision that has all of `listings`, on which the job decided one by one."""
    revisions = dict.fromkeys(listing.revision for listing in listings if listing.revision)
    for revision in revisions:
        if all(_is_in(listing, revision) for listing in listings):
            return revision
    raise RevisionMismatchError(
        f"the job reads the prefixes of these keys in the revisions {', '.join(revisions)}; "
        "restart the job, or give the dataset a revision="
    )


def _is_in(listing: Listing, revision: str) -> bool:
    try:
        return listing.revision == revision or listing.at(revision).digest == listing.digest
    except NotListedError:
        return False


_claims: weakref.WeakSet[Claim] = weakref.WeakSet()
_group_is_inherited = False  # a forked worker must not use its parent's connection to the store


def _has_store() -> bool:
    if _group_is_inherited or not dist.is_available() or not dist.is_initialized():
        return False
    return bool(dist.get_backend() != "mpi")


def _settle_all() -> None:
    """Let workers inherit the decisions. Behind a `Subset`, only they ever use the dataset."""
    for claim in list(_claims):
        claim.settle()


def _disown_group() -> None:
    global _group_is_inherited
    _group_is_inherited = dist.is_available() and dist.is_initialized()


os.register_at_fork(before=_settle_all, after_in_child=_disown_group)
