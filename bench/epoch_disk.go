package main

import (
	"context"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/client"
)

const shardBytes = 16 * mib

// fit measures the share of hits when the disk tier holds 80% of a dataset of shards, first for one
// dataset and then for another that replaces it. Memory is as small as a node allows.
func (o *epochBench) fit(ctx context.Context) error {
	first := o.dataset("first", o.size/4, shardBytes, shardBytes)
	second := o.dataset("second", o.size/4, shardBytes, shardBytes)
	if err := second.write(o.root); err != nil {
		return err
	}
	perNode := first.Files * shardBytes / 5 * 4 / kvdNodes
	c, err := o.cacheFiles(ctx, first, fmt.Sprintf("--disk-cache=%d", perNode), "--arena-size=4MiB")
	if err != nil {
		return err
	}
	inOrder := make([]int, first.Files)
	for i := range inOrder {
		inOrder[i] = i
	}
	var shuffled [][]int
	for range 6 {
		shuffled = append(shuffled, o.rng.Perm(second.Files))
	}
	hits, err := o.hitPercents(ctx, c.sdk, first, slices.Repeat([][]int{inOrder}, 4))
	if err != nil {
		return err
	}
	o.add(measured("80% fits, in order: hits in epoch 2", hits[1], "%"),
		measured("80% fits, in order: hits in epochs 3 and 4", min(hits[2], hits[3]), "%"))
	hits, err = o.hitPercents(ctx, c.sdk, second, shuffled)
	if err != nil {
		return err
	}
	o.add(measured("80% fits, next dataset shuffled: hits in epoch 6", hits[5], "%"))
	return nil
}

// hitPercents reads one epoch per order, and returns the share of each one's chunks that did not
// come from the origin.
func (o *epochBench) hitPercents(
	ctx context.Context, sdk *client.Client, d *dataset, orders [][]int,
) ([]float64, error) {
	var percents []float64
	for epoch, order := range orders {
		before := sdk.Stats().Chunks
		for _, i := range order {
			value, err := sdk.Get(ctx, []byte(d.key(i)))
			if err != nil {
				return nil, err
			}
			if err := d.verify(i, value.Data); err != nil {
				return nil, err
			}
		}
		after := sdk.Stats().Chunks
		hits := float64(after.Memory - before.Memory + after.Disk - before.Disk)
		percents = append(percents, 100*hits/(hits+float64(after.Origin-before.Origin)))
		o.logf("%s, epoch %d: %.1f%% hits", d.Name, epoch+1, percents[epoch])
	}
	return percents, nil
}
