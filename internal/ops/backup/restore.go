package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"

	"github.com/dustin/go-humanize/english"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/storage/layout"
)

// restoreBatchSize is the maximum number of keys per import request.
const restoreBatchSize = 4096

// ErrNotEmpty means that the target has keys, or a namespace besides the default one. It wraps
// [kvd.ErrConflict].
var ErrNotEmpty = fmt.Errorf("%w", kvd.ErrConflict)

// A Target is the cluster into which a backup is restored. The Importer of package admin implements it,
// and documents the methods.
type Target interface {
	Cluster() *kvdv1.BackupCluster
	Keys(ctx context.Context, all bool) (uint64, error)
	Prepare(context.Context, []*kvdv1.NamespaceInfo, []*kvdv1.TokenRecord) (map[string]uint32, error)
	Split([]*kvdv1.BackupItem) map[uint32][]*kvdv1.BackupItem
	Import(ctx context.Context, shard uint32, items []*kvdv1.BackupItem) (*kvdv1.ImportResponse, error)
	ImportLarge(ctx context.Context, it *kvdv1.BackupItem, contents func(io.Writer) error) (*kvdv1.ImportResponse, error)
}

// An Input returns a reader of a backup that stops waiting for data once ctx is done. That lets a failed
// import end a restore from an idle pipe.
type Input func(ctx context.Context) io.Reader

// RestoreOptions are the arguments of [Restore]. The callbacks must not be nil.
type RestoreOptions struct {
	Summary  *Summary // the result of Verify, or nil if the backup can be read only once
	Resume   bool     // accept a target that is not empty
	Parallel int      // the number of concurrent imports; must be positive

	OnBytes func(n uint64)     // called, possibly concurrently, with the size of each import
	OnShard func(shard uint32) // called when a shard of the backup has been read
}

// Restored says how far a restore got.
type Restored struct {
	Started      bool                   // the target may have been changed
	Namespaces   []*kvdv1.NamespaceInfo // those of the backup, once the target has them
	Shards       int                    // the number of the backup's shards that were read completely
	PartialShard uint32                 // the shard in which reading stopped, or zero

	Applied     uint64  // keys that were written
	Identical   uint64  // keys that the target had already
	Conflicting uint64  // keys that it had with another value or expiration, which it keeps
	Expired     uint64  // keys that were skipped
	Omitted     []error // one for each damaged value that the backup lacks
}

// Restore copies a backup into target. It overwrites no key, so it can be repeated with Resume after a
// failure. The result is valid even if there is an error.
func Restore(ctx context.Context, target Target, input Input, opts RestoreOptions) (Restored, error) {
	r := &restorer{target: target, opts: opts}
	if err := r.checkTarget(ctx); err != nil {
		return Restored{}, err
	}
	if err := r.importAll(ctx, input); err != nil {
		return r.result, err
	}
	if len(r.tokens) == 0 {
		return r.result, nil
	}
	// Tokens come last. Otherwise a resumed restore could recreate those that were revoked after the
	// first attempt.
	_, err := target.Prepare(ctx, nil, r.tokens)
	return r.result, err
}

// A restorer is the state of one call of Restore.
type restorer struct {
	target Target
	opts   RestoreOptions

	namespaces map[uint32]*kvdv1.NamespaceInfo // by their ID in the backup
	ids        map[string]uint32               // the target's namespace IDs by name
	tokens     []*kvdv1.TokenRecord

	mu     sync.Mutex // guards the counts of keys in result while imports run
	result Restored
}

// checkTarget checks that the target can accept the backup and, unless resuming, that it is empty.
func (r *restorer) checkTarget(ctx context.Context) error {
	c := r.target.Cluster()
	if summary := r.opts.Summary; summary != nil && summary.MaxValue > c.GetMaxInlineBytes() {
		return fmt.Errorf("%w: the backup contains an inline value of %d bytes, but the cluster's limit is %d; "+
			"raise --max-inline-size on every node", kvd.ErrInvalid, summary.MaxValue, c.GetMaxInlineBytes())
	}
	if r.opts.Resume {
		return nil
	}
	var others []string
	for _, ns := range c.GetNamespaces() {
		if ns.GetName() != "default" {
			others = append(others, ns.GetName())
		}
	}
	if len(others) > 0 {
		return fmt.Errorf("%w: cluster %s is not empty: it has %s besides default, such as %s",
			ErrNotEmpty, c.GetClusterId(), english.Plural(len(others), "namespace", ""), others[0])
	}
	keys, err := r.target.Keys(ctx, false)
	if err == nil && keys > 0 {
		return fmt.Errorf("%w: cluster %s is not empty: it has keys", ErrNotEmpty, c.GetClusterId())
	}
	return err
}

// importAll reads the backup's records sequentially and imports them concurrently.
func (r *restorer) importAll(ctx context.Context, input Input) error {
	imports, ctx := errgroup.WithContext(ctx)
	imports.SetLimit(r.opts.Parallel)
	readErr := r.readAll(ctx, input(ctx), imports)
	importErr := imports.Wait()
	if importErr != nil && errors.Is(readErr, context.Canceled) {
		return importErr // which is why reading stopped
	}
	return errors.Join(importErr, readErr)
}

func (r *restorer) readAll(ctx context.Context, in io.Reader, imports *errgroup.Group) error {
	x, err := NewReader(in)
	if err != nil {
		return err
	}
	for ctx.Err() == nil {
		rec, err := x.Next()
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		case rec.Cluster != nil:
			err = r.start(ctx, rec.Cluster)
		case rec.Namespaces != nil && r.opts.Summary == nil:
			err = r.createNamespaces(ctx, rec.Namespaces)
		case rec.Begin != nil:
			r.result.PartialShard = rec.Begin.GetShard()
		case rec.End != nil:
			r.result.Shards++
			r.result.PartialShard = 0
			r.opts.OnShard(rec.End.GetShard())
		case rec.Large != nil:
			err = r.putLarge(ctx, x, rec.Large)
		case rec.Items != nil:
			r.startImports(ctx, rec.Items, imports)
		}
		if err != nil {
			return err
		}
	}
	return ctx.Err()
}

// start handles the backup's first record.
func (r *restorer) start(ctx context.Context, source *kvdv1.BackupCluster) error {
	r.tokens = source.GetTokens()
	if err := r.checkTokens(); err != nil {
		return err
	}
	if r.opts.Summary != nil { // it includes the namespaces that were created during the backup
		return r.createNamespaces(ctx, r.opts.Summary.Namespaces)
	}
	return r.createNamespaces(ctx, source.GetNamespaces())
}

func (r *restorer) startImports(ctx context.Context, items []*kvdv1.BackupItem, imports *errgroup.Group) {
	for _, it := range items {
		r.renumber(it)
	}
	byShard := r.target.Split(items)
	for _, shard := range slices.Sorted(maps.Keys(byShard)) {
		for batch := range slices.Chunk(byShard[shard], restoreBatchSize) {
			imports.Go(func() error { return r.put(ctx, shard, batch) })
		}
	}
}

// createNamespaces creates the backup's namespaces in ID order, so that the target cluster assigns
// them the same IDs that they have in the backup.
func (r *restorer) createNamespaces(ctx context.Context, namespaces []*kvdv1.NamespaceInfo) (err error) {
	namespaces = slices.Clone(namespaces)
	slices.SortFunc(namespaces, func(a, b *kvdv1.NamespaceInfo) int { return cmp.Compare(a.GetId(), b.GetId()) })
	r.result.Started = true // even a request that fails may create some
	if r.ids, err = r.target.Prepare(ctx, namespaces, nil); err != nil {
		return err
	}
	r.result.Namespaces = namespaces
	r.namespaces = map[uint32]*kvdv1.NamespaceInfo{}
	for _, ns := range namespaces {
		r.namespaces[ns.GetId()] = ns
		if r.ids[ns.GetName()] == 0 {
			return fmt.Errorf("the cluster did not create %s, which the backup contains", objecturl.Describe(ns.GetName()))
		}
	}
	return nil
}

// checkTokens fails if a token in the backup has the same ID or name as a different token in the
// cluster. It runs before any key is written.
func (r *restorer) checkTokens() error {
	for _, have := range r.target.Cluster().GetTokens() {
		for _, t := range r.tokens {
			a, b := have.GetInfo(), t.GetInfo()
			if (a.GetId() == b.GetId() || a.GetName() == b.GetName()) && !proto.Equal(have, t) {
				return fmt.Errorf("%w: the cluster has a different token with name %s or ID %s; revoke it first",
					kvd.ErrAlreadyExists, b.GetName(), b.GetId())
			}
		}
	}
	return nil
}

func (r *restorer) put(ctx context.Context, shard uint32, items []*kvdv1.BackupItem) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	got, err := r.target.Import(ctx, shard, items)
	if err != nil {
		return err
	}
	var bytes uint64
	for _, it := range items {
		bytes += ItemBytes(it)
	}
	r.count(got, bytes)
	return nil
}

// renumber moves an item to the ID that its namespace has in the cluster.
func (r *restorer) renumber(it *kvdv1.BackupItem) {
	ns := r.namespaces[it.GetNamespaceId()]
	it.NamespaceId = r.ids[ns.GetName()]
	if ns.GetOrigin() != "" {
		it.Key = layout.RenumberKey(it.GetKey(), it.GetNamespaceId())
	}
}

// putLarge streams one large value from the backup into the cluster.
func (r *restorer) putLarge(ctx context.Context, x *Reader, it *kvdv1.BackupItem) error {
	r.renumber(it)
	got, err := r.target.ImportLarge(ctx, it, x.CopyContents)
	if errors.Is(err, ErrOmitted) {
		r.result.Omitted = append(r.result.Omitted, err)
		return nil
	}
	if err != nil {
		return err
	}
	m, err := layout.DecodeManifest(it.GetValue())
	r.count(got, ItemBytes(it)+uint64(m.Size))
	return err
}

func (r *restorer) count(got *kvdv1.ImportResponse, bytes uint64) {
	r.opts.OnBytes(bytes)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.result.Applied += got.GetApplied()
	r.result.Identical += got.GetIdentical()
	r.result.Conflicting += got.GetConflicting()
	r.result.Expired += got.GetExpired()
}
