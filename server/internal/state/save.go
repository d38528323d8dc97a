package state

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/index"
)

const (
	// shardTimeout limits each read of a namespace's catalog or upload queue, so that a shard
	// without a leader does not keep everything else from being saved.
	shardTimeout = 2 * time.Second
	// parallelRequests limits how many namespaces' catalogs are read at once, and how many objects
	// are deleted from the bucket at once.
	parallelRequests = 16
	// parallelUploads limits the indexes that are written to the bucket at once.
	parallelUploads = 2
	// checkedIndexes is the number of saved indexes whose presence is checked with each collection,
	// as long as none is missing.
	checkedIndexes = 16
)

// A saver holds what the leader knows to be saved in the bucket: the snapshot and the indexes.
type saver struct {
	// saved is the latest snapshot of the metadata that was read from the bucket or saved there. It
	// is nil at first.
	saved *kvdv1.StateSnapshot
	// file is where that snapshot is stored in the bucket. It is nil if the snapshot must be
	// written again.
	file *kvdv1.StateFile
	// uploads has the indexes that are in the bucket or are being written there, by index ID.
	uploads   map[uint64]*upload
	uploading sync.WaitGroup
	// collected is when the latest deletion of unused objects from the bucket began.
	collected time.Time
	// incomplete is set from when the state is found to lack its snapshot or an index until all
	// that can be saved has been.
	incomplete bool
}

// An upload is a background task that copies the index of a namespace's listing to the state. It
// runs in the background so that a large index does not delay the saving of other metadata.
type upload struct {
	name string
	done chan struct{}
	// The fields file and err are set before done is closed.
	file *kvdv1.StateFile
	err  error
	// checked is when the index was last found in the bucket.
	checked time.Time
}

func (u *upload) finished() bool {
	select {
	case <-u.done:
		return true
	default:
		return false
	}
}

// A saveResult describes what one attempt to save the state has left unsaved.
type saveResult struct {
	// err is set if the whole attempt to save failed.
	err error
	// failed has the error of each catalog that could not be saved, by namespace ID.
	failed map[uint32]error
	// pending maps the ID of each namespace whose revisions could not be saved yet to the
	// unfinished upload of an index that they wait for. An entry with ID zero means that no
	// snapshot was saved at all, so callers for every namespace must wait.
	pending map[uint32]*upload
}

// awaitSaved saves repeatedly until the bucket has the cluster's current namespaces and tokens. If
// namespace is not zero, it also waits for that namespace's revisions and tags to be saved.
func (t *leaderTerm) awaitSaved(ctx context.Context, namespace uint32) error {
	for {
		result, ok := t.saves.await(ctx)
		if !ok {
			return ctx.Err()
		}
		u := cmp.Or(result.pending[namespace], result.pending[0])
		if u == nil {
			return cmp.Or(result.err, result.failed[namespace])
		}
		select {
		case <-u.done:
		case <-ctx.Done():
			return ctx.Err()
		}
		if u.err != nil {
			return u.err
		}
	}
}

// awaitNamespaceSaved returns nil once the newest snapshot has a namespace, or if that no longer
// exists. The dirty list has only IDs, which mean nothing to a successor without the snapshot.
// Unlike awaitSaved, it needs no new snapshot if that of an earlier leader will do.
func (t *leaderTerm) awaitNamespaceSaved(ctx context.Context, namespace uint32) error {
	for {
		recorded := t.recorded.Changed()
		t.mu.Lock()
		isSaved := t.mu.savedNamespaces[namespace]
		fault := t.mu.saveFault
		t.mu.Unlock()
		if isSaved || t.cfg.Meta.Namespaces.ByID(namespace) == nil {
			return nil
		}
		t.saves.wake.Notify()
		if fault != nil {
			return fault
		}
		select {
		case <-recorded:
		case <-ctx.Done():
			return explainTimeout(t.store, ctx.Err())
		}
	}
}

// setSaved notes that the newest record names snapshot.
func (t *leaderTerm) setSaved(snapshot *kvdv1.StateSnapshot) {
	t.saver.saved = snapshot
	ids := map[uint32]bool{}
	for _, ns := range snapshot.GetCluster().GetNamespaces() {
		ids[ns.GetId()] = true
	}
	t.mu.Lock()
	t.mu.savedNamespaces = ids
	t.mu.Unlock()
	t.recorded.Notify()
}

// save makes one attempt to save the state, and records its outcome for health checks. The argument
// demanded says whether a caller is waiting for the result.
func (t *leaderTerm) save(ctx context.Context, demanded bool) saveResult {
	if t.store == nil {
		return saveResult{err: errors.New("this node does not have the state's store")}
	}
	if err := t.cfg.checkLeaseHeld(); err != nil {
		return saveResult{err: err}
	}
	result := saveResult{failed: map[uint32]error{}, pending: map[uint32]*upload{}}
	result.err = t.saveChanges(ctx, demanded, result)
	fault := result.err
	for _, id := range slices.Sorted(maps.Keys(result.failed)) {
		fault = cmp.Or(fault, result.failed[id])
	}
	if ctx.Err() != nil || errors.Is(fault, errSuperseded) {
		return result
	}
	if fault != nil {
		t.cfg.Logger.Warn("failed to save the state; will retry", "err", rpcerr.Item(fault).GetMessage())
	}
	if result.err == nil && len(result.pending) == 0 {
		t.saver.incomplete = false
	}
	if fault == nil && t.saver.incomplete {
		fault = errors.New("the listings of its namespaces are still being written there")
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	// An index that could not be written is pending again while it is retried, which ends no fault.
	if fault != nil || len(result.pending) == 0 {
		t.mu.saveFault = fault
	}
	return result
}

// saveChanges writes a new snapshot to the bucket if the cluster's metadata has changed. It then
// appends a lease record that names the snapshot, and whose dirty list omits those that are now
// fully uploaded. Every two lease durations, it also deletes unused objects. It reports in result
// the namespaces whose revisions and tags it could not save.
func (t *leaderTerm) saveChanges(ctx context.Context, demanded bool, result saveResult) error {
	s := &t.saver
	if err := t.readSaved(ctx); err != nil {
		return err
	}
	var garbage *collection
	if time.Since(s.collected) > 2*t.cfg.LeaseDuration {
		err := t.forgetMissing(ctx)
		if err == nil {
			garbage, err = t.beginCollection(ctx)
		}
		if err != nil {
			return err
		}
	}
	// The newest record lists the dirty namespaces, and findClean picks those to remove from the
	// list. If this cluster replaced a failed one, the list may be the bucket's only evidence that
	// the failed cluster lost writes. Take the metadata snapshot after findClean, so that it has
	// the PossibleLoss field of each such namespace before the namespace leaves the list.
	clean := t.findClean(ctx)
	snapshot, err := t.takeSnapshot(ctx, demanded, result)
	if err != nil {
		return err
	}
	for _, unread := range t.addLosses(ctx, snapshot, demanded, result) {
		delete(clean, unread)
	}
	// Postpone the first snapshot until it can include the revisions of every namespace, because a
	// successor would take it for complete. A catalog that cannot be saved at all does not hold it
	// back.
	if s.saved.GetCluster() == nil && len(result.pending) > 0 {
		result.pending[0] = cmp.Or(slices.Collect(maps.Values(result.pending))...)
		return cmp.Or(slices.Collect(maps.Values(result.failed))...)
	}
	file := s.file
	if file == nil || !proto.Equal(snapshot, s.saved) {
		if file, err = t.writeSnapshot(ctx, snapshot); err != nil {
			return err
		}
	}
	// If a caller is waiting for this save (demanded), append a record even if the metadata is
	// unchanged. The append fails if another cluster has taken over the lease, and without it the
	// save would wrongly report success.
	if file == s.file && len(clean) == 0 && garbage == nil && !demanded {
		return nil
	}
	err = t.append(ctx, func(r *kvdv1.StateRecord) {
		if r.GetSnapshot().GetName() != file.GetName() {
			markObsolete(r, supersededFiles(r.GetSnapshot(), s.saved, snapshot))
			r.Snapshot = file
			r.SnapshotNumber = r.Number
		}
		t.mu.snapshot = snapshot
		t.mu.snapshotName = file.GetName()
		for id, serial := range clean {
			t.removeCleanLocked(r, id, serial)
		}
	})
	if err != nil {
		// A write of a record that reports an error may still have reached the bucket, so it is
		// unknown whether the bucket now points to the old metadata snapshot or the new one. Forget
		// the old one, so that the next save writes a snapshot even if the metadata matches
		// s.saved.
		s.file = nil
		return err
	}
	t.setSaved(snapshot)
	s.file = file
	if garbage != nil {
		s.collected = time.Now()
		t.finishCollection(garbage)
	}
	return nil
}

// supersededFiles returns the names of the files that go out of use when the snapshot next replaces
// previous, which is stored in file.
func supersededFiles(file *kvdv1.StateFile, previous, next *kvdv1.StateSnapshot) (names []string) {
	if file != nil {
		names = append(names, file.GetName())
	}
	for id, index := range previous.GetIndexes() {
		if next.GetIndexes()[id].GetName() != index.GetName() {
			names = append(names, index.GetName())
		}
	}
	return names
}

// readSaved reads the current snapshot of the metadata from the bucket into t.saver, once per term.
// It first renews the lease by creating the next numbered record. That makes a delayed save by an
// earlier leader fail, which could otherwise replace the snapshot after it was read.
func (t *leaderTerm) readSaved(ctx context.Context) error {
	s := &t.saver
	if s.saved != nil {
		return nil
	}
	if err := t.append(ctx, nil); err != nil {
		return err
	}
	r := t.appended()
	saved, err := t.store.snapshot(ctx, r)
	switch {
	case errors.Is(err, ErrInvalid):
		t.cfg.Logger.Warn("the snapshot in the state is missing or damaged; writing it again", "state", t.store.name)
		saved = &kvdv1.StateSnapshot{}
	case err != nil:
		return err
	default:
		s.file = r.GetSnapshot()
	}
	t.setSaved(saved)
	s.incomplete = s.file == nil
	s.uploads = map[uint64]*upload{}
	for id, file := range saved.GetIndexes() {
		s.uploads[id] = &upload{name: file.GetName(), done: make(chan struct{}), file: file}
		close(s.uploads[id].done)
	}
	return nil
}

// forgetMissing forgets the saved snapshot and indexes that have disappeared, for example through a
// bucket's lifecycle rule, so that they are written again. Each file costs a request, so it checks
// the indexes in turn, and all of them only if something is missing.
func (t *leaderTerm) forgetMissing(ctx context.Context) error {
	s := &t.saver
	complete := slices.DeleteFunc(slices.Collect(maps.Values(s.uploads)), func(u *upload) bool {
		return !u.finished() || u.err != nil
	})
	slices.SortFunc(complete, func(a, b *upload) int { return a.checked.Compare(b.checked) })
	for due := range slices.Chunk(append([]*upload{{file: s.file}}, complete...), 1+checkedIndexes) {
		var files []*kvdv1.StateFile
		for _, u := range due {
			u.checked = time.Now()
			if u.file != nil {
				files = append(files, u.file)
			}
		}
		missing, err := t.store.findMissing(ctx, files)
		if err != nil {
			return err
		}
		maps.DeleteFunc(s.uploads, func(_ uint64, u *upload) bool { return missing[u.name] != "" })
		if missing[s.file.GetName()] != "" {
			s.file = nil
		}
		s.incomplete = s.incomplete || len(missing) > 0
		if !s.incomplete {
			break
		}
	}
	return nil
}

// takeSnapshot returns a snapshot of the cluster's namespaces, tokens and catalogs. If a
// catalog cannot be read, or its indexes are not in the bucket yet, the snapshot keeps the
// previously saved catalog, and result records why.
func (t *leaderTerm) takeSnapshot(ctx context.Context, demanded bool, result saveResult) (*kvdv1.StateSnapshot, error) {
	s := &t.saver
	all, err := t.cfg.Meta.Export(ctx)
	if err != nil {
		return nil, err
	}
	saved := slices.DeleteFunc(all.Namespaces, func(ns *kvdv1.NamespaceInfo) bool { return !meta.IsSavedInState(ns) })
	snapshot := &kvdv1.StateSnapshot{
		Cluster: &kvdv1.BackupCluster{
			Namespaces:      saved,
			Tokens:          all.Tokens,
			LastNamespaceId: all.LastNamespaceId,
			Drops:           all.Drops,
		},
		Catalogs: map[uint32]*kvdv1.Catalog{},
		Indexes:  map[uint64]*kvdv1.StateFile{},
	}
	namespaces := withCatalogs(saved)
	catalogs := make([]*kvdv1.Catalog, len(namespaces))
	errs := make([]error, len(namespaces))
	var reads errgroup.Group
	reads.SetLimit(parallelRequests)
	for i, ns := range namespaces {
		reads.Go(func() error {
			catalogs[i], errs[i] = t.readCatalog(ctx, ns.GetId(), demanded)
			return nil
		})
	}
	_ = reads.Wait() // errs has the errors

	wanted := map[uint64]bool{}
	for i, ns := range namespaces {
		c := catalogs[i]
		var pending *upload
		if errs[i] == nil {
			pending, errs[i] = t.uploadIndexes(ns.GetId(), c)
		}
		for _, r := range c.GetRevisions() {
			wanted[r.GetIndex()] = true
		}
		switch {
		case errs[i] != nil:
			cause := rpcerr.Item(errs[i]).GetMessage()
			result.failed[ns.GetId()] = fmt.Errorf("save namespace %s: %s", ns.GetName(), cause)
			s.keepSaved(snapshot, ns.GetId())
		case pending != nil:
			result.pending[ns.GetId()] = pending
			s.keepSaved(snapshot, ns.GetId())
		default:
			snapshot.Catalogs[ns.GetId()] = c
			for _, r := range c.GetRevisions() {
				snapshot.Indexes[r.GetIndex()] = s.uploads[r.GetIndex()].file
			}
		}
	}
	maps.DeleteFunc(s.uploads, func(id uint64, u *upload) bool {
		return u.finished() && (u.err != nil || (!wanted[id] && snapshot.Indexes[id] == nil))
	})
	return snapshot, nil
}

// withCatalogs returns the namespaces that have catalogs, which are the ones with origins.
func withCatalogs(namespaces []*kvdv1.NamespaceInfo) []*kvdv1.NamespaceInfo {
	return slices.DeleteFunc(slices.Clone(namespaces), func(ns *kvdv1.NamespaceInfo) bool { return ns.GetOrigin() == "" })
}

// keepSaved copies a namespace's previously saved catalog, if any, to a new snapshot.
func (s *saver) keepSaved(snapshot *kvdv1.StateSnapshot, namespace uint32) {
	c := s.saved.GetCatalogs()[namespace]
	if c == nil {
		return
	}
	snapshot.Catalogs[namespace] = c
	for _, r := range c.GetRevisions() {
		snapshot.Indexes[r.GetIndex()] = s.saved.GetIndexes()[r.GetIndex()]
	}
}

// readCatalog reads a namespace's catalog and returns the part that belongs in a snapshot. A
// linearizable read would wake an idle Raft group. Unless a caller is waiting for the save
// (demanded), readCatalog therefore tries a possibly stale read first, and stops there if the
// result equals the saved catalog.
func (t *leaderTerm) readCatalog(ctx context.Context, namespace uint32, demanded bool) (*kvdv1.Catalog, error) {
	ctx, cancel := context.WithTimeout(ctx, shardTimeout)
	defer cancel()
	if saved := t.saver.saved.GetCatalogs()[namespace]; !demanded {
		if c, err := t.cfg.Catalogs.Peek(ctx, namespace); err == nil && proto.Equal(c.Portable(), saved) {
			return saved, nil
		}
	}
	c, err := t.cfg.Catalogs.Read(ctx, namespace)
	if err != nil {
		return nil, err
	}
	return c.Portable(), nil
}

// uploadIndexes starts to upload those of a namespace's indexes that the state lacks. It returns an
// unfinished upload to wait for, or nil if the state has all of the indexes.
func (t *leaderTerm) uploadIndexes(namespace uint32, c *kvdv1.Catalog) (pending *upload, err error) {
	s := &t.saver
	for _, r := range c.GetRevisions() {
		u := s.uploads[r.GetIndex()]
		if u == nil {
			if running := s.running(); len(running) >= parallelUploads {
				pending = cmp.Or(pending, running[0])
				continue
			}
			u = t.startUpload(namespace, r.GetIndex())
		}
		if !u.finished() {
			pending = u
		} else if u.err != nil {
			err = u.err
		}
	}
	return pending, err
}

func (s *saver) running() []*upload {
	return slices.DeleteFunc(slices.Collect(maps.Values(s.uploads)), (*upload).finished)
}

func (t *leaderTerm) startUpload(namespace uint32, id uint64) *upload {
	u := &upload{name: newFileName(t.appended().GetNumber()), done: make(chan struct{})}
	t.saver.uploads[id] = u
	t.saver.uploading.Go(func() {
		u.file, u.err = t.store.writeFile(t.ctx, u.name, t.cfg.Catalogs.OpenIndex(namespace, id))
		close(u.done)
		if u.err == nil {
			t.saves.wake.Notify()
		}
	})
	return u
}

func (t *leaderTerm) writeSnapshot(ctx context.Context, snapshot *kvdv1.StateSnapshot) (*kvdv1.StateFile, error) {
	encoded, err := proto.Marshal(snapshot)
	if err != nil {
		return nil, err
	}
	// Check first that this node's --store setting leads to the place where the cluster saves its
	// state. Otherwise a misconfigured node would write the index into some other directory or
	// bucket.
	if _, err := newest(ctx, t.cfg, t.store); err != nil {
		return nil, err
	}
	src := index.Section(io.NewSectionReader(bytes.NewReader(encoded), 0, int64(len(encoded))))
	return t.store.writeFile(ctx, newFileName(t.appended().GetNumber()), src)
}
