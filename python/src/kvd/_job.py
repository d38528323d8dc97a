"""How the ranks of a job agree on revisions, orders and owners. See docs/design/clients.md."""

from __future__ import annotations

import json
import os
import weakref
from collections import Counter
from types import FrameType
from typing import Any, NamedTuple

import torch.distributed as dist

from ._client import Client
from ._connection import Connection, Op
from ._errors import InvalidError, NotListedError, RevisionMismatchError
from ._locality import Owner, OwnerMap
from ._log import log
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
            proposal = [self._revision, self._digest, dist.get_rank()]
            self._decision = Decision(*_first_proposal(self._key, proposal))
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


def name_sampler(creator: FrameType) -> str:
    """Return the name of a new sampler, which is the same on every rank that runs the same code."""
    place = f"{os.path.basename(creator.f_code.co_filename)}:{creator.f_lineno}"
    _samplers_by_place[place] += 1
    return f"sampler {_samplers_by_place[place]} of {place}"


def check_same_order(sampler: str, state: dict[str, Any]) -> None:
    """Raise `InvalidError` if the first rank to begin this epoch had another order.

    The ranks' shares would then overlap, and miss other samples. Passes over different revisions
    are not compared, because a rank may look at a few batches before it resumes on an older one.
    """
    if not _has_store():
        return
    key = f"kvd/order/{sampler}/{state['epoch']}/{state['position']}/{state['revisions']}"
    rank, decided = _first_proposal(key, [dist.get_rank(), state])
    for name, value in state.items():
        if decided[name] != value:
            raise InvalidError(
                f"the ranks disagree about {sampler}, and so would miss samples: it has "
                f"{name}={value} here, but {decided[name]} on rank {rank}; give all ranks the same "
                "dataset and arguments, or pass num_replicas and rank if they differ on purpose"
            )


class Roster:
    """The ranks that share a sampler's epochs, as seen by one of them.

    Each rank announces the nodes on its host. The first to begin an epoch combines the latest
    announcements, and decides for all, as with a `Claim`.
    """

    def __init__(self, client: Client, rank: int, ranks: int) -> None:
        self._client = client
        self._rank = rank
        self._ranks = ranks
        self._key = f"kvd/owners/{client._pool.cluster}/{ranks}"

    def announce(self) -> None:
        """Tell the other ranks where this one is, if there is a process group."""
        if _has_store():
            local_ids = [owner["id"] for owner in self._owners() if owner["local"]]
            store = dist.distributed_c10d._get_default_store()
            store.set(f"{self._key}/rank/{self._rank}", json.dumps(local_ids))

    def decide(self, epoch: int) -> OwnerMap:
        """Return the map for an epoch. It waits until every rank has announced itself once."""
        if not _has_store():
            raise InvalidError(
                "with local=True, the ranks must agree on where the samples are; "
                "call torch.distributed.init_process_group first, with a backend other than MPI"
            )
        self.announce()
        store = dist.distributed_c10d._get_default_store()
        key = f"{self._key}/epoch/{epoch}"
        if store.check([key]):
            decided = json.loads(store.get(key))
        else:
            decided = _first_proposal(key, self._propose(store))
        owners, owner_hosts, rank_hosts = decided
        return OwnerMap([Owner(*owner) for owner in owners], owner_hosts, rank_hosts)

    def _propose(self, store: Any) -> OwnerMap:
        keys = [f"{self._key}/rank/{rank}" for rank in range(self._ranks)]
        try:
            local_ids = [json.loads(value) for value in store.multi_get(keys)]
        except RuntimeError as error:
            raise InvalidError(
                f"failed to learn the hosts of all {self._ranks} ranks: {error}; "
                "every rank must create a sampler with local=True, and call set_epoch"
            ) from error
        if not any(local_ids):
            log.warning("local=True has no effect, because no rank has a kvd node on its host")
        owners = [Owner(owner["id"], owner["weight"]) for owner in self._owners()]
        return OwnerMap.of(owners, local_ids)

    def _owners(self) -> list[dict[str, Any]]:
        pool, scope = self._client._pool, self._client._scope
        return list(pool.run(Connection.call, Op.OWNERS, (), None, scope)[1]["result"])


_claims: weakref.WeakSet[Claim] = weakref.WeakSet()
_samplers_by_place: Counter[str] = Counter()
_group_is_inherited = False  # a forked worker must not use its parent's connection to the store


def _has_store() -> bool:
    if _group_is_inherited or not dist.is_available() or not dist.is_initialized():
        return False
    return bool(dist.get_backend() != "mpi")


def _first_proposal(key: str, proposal: Any) -> Any:
    """Store `proposal` unless a rank has been faster, and return the value that is stored."""
    store = dist.distributed_c10d._get_default_store()
    return json.loads(store.compare_set(key, "", json.dumps(proposal, default=int)))


def _settle_all() -> None:
    """Let workers inherit the decisions. Behind a `Subset`, only they ever use the dataset."""
    for claim in list(_claims):
        claim.settle()


def _disown_group() -> None:
    global _group_is_inherited
    _group_is_inherited = dist.is_available() and dist.is_initialized()


os.register_at_fork(before=_settle_all, after_in_child=_disown_group)
