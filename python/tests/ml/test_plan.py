"""The arithmetic that divides an epoch into steps."""

import random

from kvd._loader.layout import Layout
from kvd._loader.plan import Cursor, Options, Plan


def test_shortcut_for_regular_steps_changes_no_result():
    rng = random.Random(0)
    shortcuts = 0
    for _ in range(500):
        options = Options(
            seed=0,
            shuffle=False,
            window=None,
            batch_size=rng.randint(2, 4),
            ranks=rng.randint(1, 4),
            drop_last=rng.random() < 0.3,
            padding=rng.random() < 0.5,
            local=False,
            max_bad_samples=0,
        )
        layout = Layout(range(rng.randint(options.global_batch_size, 80)))
        rank = rng.randrange(options.ranks)
        plan = Plan(layout, options, rank)
        general = Plan(layout, options, rank)
        general._is_regular = lambda start, step: False
        start = Cursor(1, rng.randrange(plan.size))
        for step in range(plan.steps(start)):
            shortcuts += plan._is_regular(start, step)
            assert plan.padding(start, step).tolist() == general.padding(start, step).tolist()
            assert plan.after(start, step + 1) == general.after(start, step + 1)
    assert shortcuts > 1000
