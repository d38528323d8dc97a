import os
import random
from collections import Counter

import numpy as np

from kvd._datasets import locality
from kvd._datasets.locality import Owner, OwnerMap

SEED = int(os.environ.get("KVD_SEED", "1"))


def test_steps_keep_their_samples_and_move_only_the_surplus(monkeypatch):
    monkeypatch.setattr(locality, "_BLOCK", 100)
    for case in range(300):
        rng = random.Random(f"{SEED}/{case}")
        # Hosts have any number of nodes and ranks, including none.
        hosts = range(rng.randint(1, 5))
        node_hosts = rng.choices(hosts, k=rng.randint(1, 6))
        rank_hosts = rng.choices(hosts, k=rng.randint(1, 7))
        local_ids = [[n for n, at in enumerate(node_hosts) if at == host] for host in rank_hosts]
        where = OwnerMap.of([Owner(n, 1) for n in range(len(node_hosts))], local_ids)
        size, ranks = rng.randint(1, 200), len(rank_hosts)
        owners = np.array(rng.choices(range(len(node_hosts)), k=size), np.uint16)
        indices = np.array(rng.choices(range(size), k=ranks * rng.randint(0, 60)), np.int64)
        batch = rng.randint(1, 12)

        shares = [where.deal(indices, owners[indices], batch, r).tolist() for r in range(ranks)]
        note = f"KVD_SEED={SEED}, case {case}"
        assert {len(share) for share in shares} == {len(indices) // ranks}, note
        for start in range(0, len(indices) // ranks, batch):
            step = indices[start * ranks : (start + batch) * ranks].tolist()
            dealt = [
                (host, index)
                for host, share in zip(rank_hosts, shares, strict=True)
                for index in share[start : start + batch]
            ]
            assert sorted(index for _, index in dealt) == sorted(step), note
            supply = Counter(node_hosts[owners[index]] for index in step)
            demand = Counter(host for host, _ in dealt)
            local = sum(node_hosts[owners[index]] == host for host, index in dealt)
            assert local == (supply & demand).total(), note
