package jobsim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// A job with bulk calls renames and deletes whole checkpoints as fsspec does, and so leaves the order of their
// files to kvd. If it renames, it first completes each checkpoint under temporary names, with a marker of its own.

// These errors mark the failures of the only steps of a save that need the bucket.
var (
	errListing        = errors.New("list in the order of writes")
	errUploadedSource = errors.New("look up a source that has been uploaded")
)

// bucketExplains reports whether a save has failed in such a step, and the bucket has had a fault since it began.
func (s *simulation) bucketExplains(err error, began time.Time) bool {
	needsBucket := errors.Is(err, errListing) || errors.Is(err, errUploadedSource)
	return needsBucket && s.events.anySince(began, func(o *occurrence) bool {
		_, isFault := o.action.(bucketFault)
		return isFault
	})
}

func tempMarkerKey(job string, step int) string {
	return strings.Replace(markerKey(job, step), "/DONE", "/temp-DONE", 1)
}

// withBulkCalls makes most jobs of a scenario use bulk calls.
func (sc scenario) withBulkCalls() scenario {
	r := sc.stream(bulkStream)
	for i := range sc.jobSpecs {
		sc.jobSpecs[i].bulk = oneOf(r, false, true, true)
	}
	return sc
}

// renameCheckpoint writes the temporary marker, and gives it and the shards their final names.
func (a *attempt) renameCheckpoint(ctx context.Context) error {
	final := map[string]string{}
	for i := range a.ranks {
		final[tempKey(a.name, a.step, i)] = shardKey(a.name, a.step, i)
	}
	temp := tempMarkerKey(a.name, a.step)
	final[temp] = markerKey(a.name, a.step)
	data := newContents(final[temp], a.shardBytes)
	err := a.write(temp, data, func() error {
		_, err := a.ranks[len(a.ranks)-1].Put(ctx, []byte(temp), data)
		return err
	})
	if err != nil {
		return err
	}
	items, err := a.listInWriteOrder(ctx, func(key string) bool { return final[key] != "" })
	if err != nil {
		return err
	}
	var tree core.Tree
	for _, item := range items {
		a.files = append(a.files, final[string(item.Key)])
		tree.Pairs = append(tree.Pairs, core.Pair{Source: string(item.Key), Target: final[string(item.Key)]})
	}
	if err := a.copyTree(ctx, tree); err != nil {
		return err
	}
	return a.deleteNewestFirst(ctx, items)
}

// copyTree makes the copies of a rename.
func (a *attempt) copyTree(ctx context.Context, tree core.Tree) error {
	copies := map[core.Pair]*write{}
	for _, p := range tree.Pairs {
		copies[p] = a.sim.ledger.beginRename(p.Source, p.Target)
	}
	c := a.ranks[0].Client
	_, err := c.CopyTree(ctx, c, tree, core.TreeOptions{Finished: func(r core.FileResult) {
		a.sim.ledger.end(copies[r.Pair], r.Err == nil)
		delete(copies, r.Pair)
	}})
	if err != nil && len(copies) == len(tree.Pairs) {
		err = fmt.Errorf("%w: %w", errListing, err)
	}
	for _, p := range tree.Pairs {
		if w := copies[p]; w != nil {
			a.sim.ledger.end(w, false)
		}
	}
	return err
}

// deleteTree deletes the selected files with one call. They may belong to several checkpoints.
func (a *attempt) deleteTree(ctx context.Context, include func(key string) bool) error {
	items, err := a.listInWriteOrder(ctx, include)
	if err != nil {
		return err
	}
	if err := a.deleteNewestFirst(ctx, items); err != nil {
		return err
	}
	a.files = slices.DeleteFunc(a.files, include)
	return nil
}

func (a *attempt) listInWriteOrder(ctx context.Context, include func(key string) bool) ([]kvd.Item, error) {
	items, _, err := a.ranks[0].ListInWriteOrder(ctx, []byte(a.name+"/"))
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errListing, err)
	}
	return slices.DeleteFunc(items, func(it kvd.Item) bool { return !include(string(it.Key)) }), nil
}

func (a *attempt) deleteNewestFirst(ctx context.Context, items []kvd.Item) error {
	var deletes []*write
	for _, item := range items {
		deletes = append(deletes, a.sim.ledger.begin(string(item.Key), nil))
	}
	err := a.ranks[0].DeleteNewestFirst(ctx, items, func(kvd.Item) {})
	for _, w := range deletes {
		a.sim.ledger.end(w, err == nil)
	}
	return err
}
