package writeback

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/clock"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/raft"
	"github.com/kvd-io/kvd/server/internal/checkpoint/pieces"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/memfs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const (
	lifetime = time.Minute
	// largeSize needs three parts.
	largeSize = 20 << 20
)

// An object's version is its contents, as in S3, where equal bytes have equal ETags. The contents of a
// large value are its name, and each of its parts stands for all of them.
type object struct {
	contents, writeID string
	modTime           time.Time // set only for the objects of other kvd writers
}

// A world is a real shard, for which the test plays Raft, and a fake origin. It runs in virtual time.
type world struct {
	t     *testing.T
	shard *fsm.Shard
	// originSkew is how far the origin's clock is ahead.
	originSkew time.Duration
	// alone is whether the cluster has only one node.
	alone atomic.Bool

	mu      sync.Mutex
	term    uint64
	large   map[layout.ValueID]string
	objects map[string]object
	uploads map[string]bool // the open ones
	created int
	// lateRequests are crashed leaders' requests that have not arrived. Each is tried after every change.
	lateRequests []lateRequest
	// onChange is called, with mu, when the origin has a write. replaced is what the key had before.
	onChange  func(write origin.Write, replaced object)
	fault     func(op, key string) error // called without mu
	partsSent int
	// down has the blobs whose holders do not answer.
	down map[layout.ValueID]bool

	uploader *uploader
	stop     func()
	// The leader crashes at the crashAt-th point. There is one before and after each call that it makes.
	points, crashAt int
}

type lateRequest struct {
	sent  time.Time
	apply func() error
}

func inWorld(t *testing.T, f func(*world)) {
	testutil.Bubble(t, func(t *testing.T) {
		eng, err := engine.Open(engine.Config{
			Dir:               "data",
			FS:                memfs.New(),
			CacheBytes:        1 << 20,
			MemTableBytes:     1 << 20,
			DiskSlowAfter:     -1,
			DisableWALPrefill: true,
		})
		require.NoError(t, err)
		defer eng.Close()
		memory, err := arena.New(arena.Config{HashSeed: 1, BootID: 1, Shards: 1, Slots: 8, LimitBytes: 8 << 20})
		require.NoError(t, err)
		defer memory.Close()
		record, err := memory.NewRecord(1, 1, 1)
		require.NoError(t, err)
		b := eng.Group(1).NewBatch()
		require.NoError(t,
			b.SetMeta(engine.Meta{Applied: 1, AppliedTerm: 1, ConfigID: 1, Conf: &raftpb.ConfState{Voters: []uint64{1}}}))
		require.NoError(t, b.Commit())
		w := &world{
			t:       t,
			term:    1,
			large:   map[layout.ValueID]string{},
			objects: map[string]object{},
			uploads: map[string]bool{},
			down:    map[layout.ValueID]bool{},
			stop:    func() {},
			shard: fsm.NewShard(fsm.ShardConfig{
				Number:    1,
				HashSeed:  1,
				NumShards: 1,
				Store:     eng.Group(1),
				Arena:     memory,
				Record:    record,
			}),
		}
		_, err = w.shard.Open()
		require.NoError(t, err)
		defer func() { w.stop() }()
		f(w)
	})
}

func (w *world) apply(cmd *kvdv1.Command) fsm.WriteResult {
	w.mu.Lock()
	defer w.mu.Unlock()
	cmd.LeaderUnixMs = time.Now().UnixMilli()
	data, err := proto.Marshal(cmd)
	assert.NoError(w.t, err)
	index := w.shard.AppliedIndex() + 1
	results, err := w.shard.Apply([]raft.Entry{{Index: index, Term: w.term, Data: data}}, index, w.term)
	assert.NoError(w.t, err)
	result, _ := results[0].(fsm.WriteResult)
	return result
}

func written(name string) []byte { return layout.WriteBackKey(1, []byte(name)) }

// An edit changes a put before it is applied.
type edit func(*kvdv1.PutOp)

// ifCurrent gives a put an explicit condition that holds in the cluster.
func (w *world) ifCurrent(op *kvdv1.PutOp) {
	v, stored, err := w.shard.Store.Get(1, op.Key)
	require.NoError(w.t, err)
	if !stored {
		v.Version = w.seen(string(layout.WriteBackName(op.Key)))
	}
	op.Precondition = &kvdv1.Precondition{IfVersion: v.Version, UnwrittenVersion: v.Version}
	if v.Version == 0 || fsm.IsTombstone(v) {
		op.Precondition = &kvdv1.Precondition{IfAbsent: true}
	}
}

// appending makes a put what an append sends.
func (w *world) appending(op *kvdv1.PutOp) {
	w.ifCurrent(op)
	op.Precondition.Implicit = true
	op.Log = true
}

// seen returns the version that a client finds for an object in the origin, or zero.
func (w *world) seen(name string) uint64 {
	contents, ok := w.contents()[name]
	if !ok {
		return 0
	}
	return layout.CacheScope{Seed: 1, Namespace: 1}.Manifest([]byte(name), contents, 0).ObjectVersion()
}

func (w *world) applyPut(op *kvdv1.PutOp, edits []edit) (version uint64) {
	for _, edit := range edits {
		edit(op)
	}
	result := w.apply(&kvdv1.Command{Op: &kvdv1.Command_Put{Put: op}})
	require.Equal(w.t, kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED, result.Outcome)
	return result.Version
}

func (w *world) put(name, contents string, edits ...edit) (version uint64) {
	return w.applyPut(&kvdv1.PutOp{NamespaceId: 1, Key: written(name), Value: []byte(contents)}, edits)
}

// putLarge writes a large value, as a copy of source unless that is empty.
func (w *world) putLarge(name, contents, source string, edits ...edit) (version uint64) {
	return w.putInPieces(name, contents, source, largeSize, edits...)
}

func (w *world) putInPieces(name, contents, source string, size int64, edits ...edit) (version uint64) {
	m := layout.Manifest{Size: size, ChunkSize: layout.ChunkSize, Digest: layout.Digest([]byte(contents))}
	binary.BigEndian.PutUint64(m.ID[8:], w.shard.AppliedIndex())
	m.ID = m.ID.WithPieces()
	w.mu.Lock()
	w.large[m.ID] = contents
	w.mu.Unlock()
	begin := &kvdv1.BlobOp{
		Action:        kvdv1.BlobOp_ACTION_BEGIN,
		Id:            m.ID[:],
		NamespaceId:   1,
		Key:           written(name),
		ReservedBytes: m.Size,
	}
	w.apply(&kvdv1.Command{Op: &kvdv1.Command_Blob{Blob: begin}})
	w.addPiece(written(name), m.ID, 0, m.Size, w.shard.AppliedIndex()) // a holder of its own
	op := &kvdv1.PutOp{NamespaceId: 1, Key: written(name), Value: m.Encode(), Manifest: true, SourceKey: written(source)}
	return w.applyPut(op, edits)
}

// addPiece gives an open blob a sealed piece with a synced copy on each holder.
func (w *world) addPiece(key []byte, id layout.ValueID, first, size int64, holders ...uint64) {
	p := &kvdv1.Piece{
		NamespaceId: 1,
		BlobId:      id[:],
		FirstChunk:  first,
		ChunkSize:   layout.ChunkSize,
		MaxChunks:   layout.PieceChunks,
	}
	for _, node := range holders {
		p.Copies = append(p.Copies, &kvdv1.PieceCopy{Id: node, NodeId: node, Synced: true})
	}
	seal := &kvdv1.SealPieceRequest{NamespaceId: 1, BlobId: id[:], FirstChunk: first, Size: size}
	op := &kvdv1.PieceOp{Term: w.term, Steps: []*kvdv1.PieceOp_Step{
		{Key: key, Change: &kvdv1.PieceOp_Step_Open{Open: p}},
		{Key: key, Change: &kvdv1.PieceOp_Step_Seal{Seal: seal}},
	}}
	w.apply(&kvdv1.Command{Op: &kvdv1.Command_Piece{Piece: op}})
}

// setDown stops or starts the holders of the large values with the given contents.
func (w *world) setDown(contents string, down bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for id, name := range w.large {
		if name == contents {
			w.down[id] = down
		}
	}
}

// renameInOrigin renames a value that only the origin has.
func (w *world) renameInOrigin(from, to string) {
	w.copyInOrigin(from, to)
	w.delete(from)
}

func (w *world) copyInOrigin(from, to string) (version uint64) {
	v, stored, err := w.shard.Store.Get(1, written(from))
	require.NoError(w.t, err)
	source := &kvdv1.CopySource{Version: v.Version, OriginVersion: []byte(w.contents()[from]), Size: largeSize}
	if !stored {
		m := layout.CacheScope{Seed: 1, Namespace: 1}.Manifest([]byte(from), w.contents()[from], largeSize)
		source.Version = m.ObjectVersion()
	}
	return w.applyPut(&kvdv1.PutOp{NamespaceId: 1, Key: written(to), SourceKey: written(from), Source: source}, nil)
}

func (w *world) delete(name string) (version uint64) {
	op := &kvdv1.DeleteOp{
		NamespaceId: 1, Key: written(name), Precondition: &kvdv1.Precondition{UnwrittenVersion: w.seen(name)},
	}
	version = w.apply(&kvdv1.Command{Op: &kvdv1.Command_Delete{Delete: op}}).Version
	require.NotZero(w.t, version)
	return version
}

// overwrite resolves a key's conflict in favor of the cluster.
func (w *world) overwrite(name string) error {
	changes, err := w.uploader.queue.ChangesOf(written(name))
	require.NoError(w.t, err)
	return w.uploader.overwrite(w.t.Context(), changes[0].Index)
}

// flush does what a waiting client's request does.
func (w *world) flush() { w.uploader.expedite("", w.shard.AppliedIndex()) }

func (w *world) replaced() int64 {
	r, err := w.shard.Queue(1).Replacements()
	require.NoError(w.t, err)
	return r.Objects
}

// elect stops the uploader and starts one in a new term.
func (w *world) elect() {
	w.stop()
	ctx, cancel := context.WithCancel(context.Background())
	w.mu.Lock()
	w.term++
	n := &node{world: w, term: w.term, crash: cancel}
	w.mu.Unlock()
	counter := prometheus.NewCounter(prometheus.CounterOpts{Name: "test"})
	u := newUploader(uploaderConfig{
		scope:         layout.CacheScope{Seed: 1, Namespace: 1},
		url:           "s3://b/runs/",
		shard:         w.shard,
		origin:        n,
		cluster:       n,
		monitor:       w.newMonitor(n),
		clock:         clock.System,
		log:           slog.New(slog.DiscardHandler),
		uploadedBytes: counter,
	})
	var wg sync.WaitGroup
	wg.Go(func() { u.run(ctx) })
	w.uploader = u
	w.stop = func() {
		cancel()
		wg.Wait()
	}
}

// settle lets the uploader do all that it can, in less time than makes a change stale.
func (w *world) settle() { pass(3 * lifetime) }

func pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func (w *world) backlog() *kvdv1.Backlog {
	u := w.shard.Usage(1)
	b := &kvdv1.Backlog{Through: w.shard.AppliedIndex(), Changes: u.DirtyChanges, Bytes: u.DirtyBytes}
	w.uploader.describe(b, "")
	return b
}

func (w *world) contents() map[string]string {
	w.mu.Lock()
	defer w.mu.Unlock()
	all := map[string]string{}
	for key, o := range w.objects {
		all[key] = o.contents
	}
	return all
}

// outside changes the origin as another program would. Empty contents delete.
func (w *world) outside(key, contents string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.objects[key] = object{contents: contents}
	if contents == "" {
		delete(w.objects, key)
	}
}

func (w *world) setFault(f func(op, key string) error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.fault = f
}

// change is a conditional request as the origin sees it. Empty contents delete. It requires mu.
func (w *world) change(write origin.Write, contents string) error {
	current := w.objects[write.Key]
	if current.contents != write.Replaces {
		return origin.ErrUnavailable
	}
	w.objects[write.Key] = object{contents: contents, writeID: write.ID}
	if contents == "" {
		delete(w.objects, write.Key)
	}
	if w.onChange != nil {
		w.onChange(write, current)
	}
	return nil
}

// A node is one leader's connection to the log and the origin. It implements Cluster and Origin.
type node struct {
	*world
	term    uint64
	crash   context.CancelFunc
	crashed bool // guarded by mu
}

var (
	errCrashed = fmt.Errorf("%w: %w: crashed", origin.ErrUncertain, origin.ErrUnavailable)
	// As faults, these let the request take effect: now, or whenever its condition holds again.
	errLostResponse = fmt.Errorf("%w: %w: lost response", origin.ErrUncertain, origin.ErrUnavailable)
	errLate         = fmt.Errorf("%w: %w: late", origin.ErrUncertain, origin.ErrUnavailable)
	errInternal     = fmt.Errorf("%w: internal error after the write", origin.ErrUnavailable)
)

// point reports whether the node is dead, and whether it has died just now.
func (n *node) point() (dead, now bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.crashed {
		return true, false
	}
	n.points++
	if n.points == n.crashAt {
		n.crashed = true
		n.crash()
	}
	return n.crashed, n.crashed
}

// request performs a request to the origin. One that the crash interrupts may still arrive later.
func (n *node) request(op, key string, apply func() error) error {
	dead, now := n.point()
	n.mu.Lock()
	fault := n.fault
	if now && op == "change" {
		n.lateRequests = append(n.lateRequests, lateRequest{time.Now(), apply})
	}
	n.mu.Unlock()
	if dead {
		return errCrashed
	}
	var injected error
	if fault != nil {
		injected = fault(op, key)
	}
	if injected == errLate {
		n.mu.Lock()
		n.lateRequests = append(n.lateRequests, lateRequest{time.Now(), apply})
		n.mu.Unlock()
	}
	if injected != nil && injected != errLostResponse && injected != errInternal {
		return injected
	}
	n.mu.Lock()
	err := errors.Join(apply(), injected)
	if op == "change" {
		arrives := func(s lateRequest) bool { return time.Since(s.sent) < lifetime && s.apply() == nil }
		n.lateRequests = slices.DeleteFunc(n.lateRequests, arrives)
	}
	n.mu.Unlock()
	if dead, _ := n.point(); dead {
		return errCrashed
	}
	return err
}

func (n *node) PrepareRollback(context.Context) error { return nil }

func (n *node) Commit(_ context.Context, steps ...*kvdv1.WriteBackOp_Step) error {
	if dead, _ := n.point(); dead {
		return errCrashed
	}
	op := &kvdv1.WriteBackOp{
		NamespaceId:   1,
		Term:          n.term,
		Steps:         steps,
		SettledUnixMs: time.Now().Add(lifetime).UnixMilli(),
	}
	n.apply(&kvdv1.Command{Op: &kvdv1.Command_WriteBack{WriteBack: op}})
	if dead, _ := n.point(); dead {
		return errCrashed
	}
	return nil
}

func (n *node) Describe(_ context.Context, key string) (d layout.Description, err error) {
	err = n.request("describe", key, func() error {
		if o, ok := n.objects[key]; ok {
			d = layout.Description{Version: o.contents}
		}
		return nil
	})
	return d, err
}

func (n *node) Read(_ context.Context, c *kvdv1.Change, _ layout.Manifest) ([]byte, error) {
	assert.Less(n.t, c.Size, int64(largeSize), "only a value of one part is read whole")
	n.mu.Lock()
	defer n.mu.Unlock()
	return []byte(n.large[layout.ValueID(c.ValueId)]), nil
}

func (*node) Reserve(context.Context, string, int) (func(), error) { return func() {}, nil }

func (w *world) originTime() time.Time { return time.Now().Add(w.originSkew).Truncate(time.Second) }

func (n *node) Now(context.Context) (time.Time, error) { return n.originTime(), nil }

func (n *node) Inspect(_ context.Context, key string) (obj origin.Object, writeID string, err error) {
	err = n.request("inspect", key, func() error {
		o, ok := n.objects[key]
		if !ok {
			return origin.ErrNotFound
		}
		obj = origin.Object{Version: o.contents, ModTime: o.modTime}
		writeID = o.writeID
		return nil
	})
	return obj, writeID, err
}

// publish inspects the key before it sends a request, as origin.Origin does. sent is false if the origin
// already had the write.
func (n *node) publish(
	ctx context.Context, w origin.Write, contents string, apply func(origin.Write) error,
) (sent bool, err error) {
	current, writeID, err := n.Inspect(ctx, w.Key)
	gone := errors.Is(err, origin.ErrNotFound)
	switch {
	case gone && contents == "":
		n.mu.Lock()
		defer n.mu.Unlock()
		return false, n.change(w, "") // which changes nothing, but tells onChange
	case err != nil && !gone:
		return false, err
	case origin.SameWrite(writeID, w.ID):
		return false, nil
	}
	if err := w.Approve(current, writeID); err != nil {
		return false, err
	}
	w.Replaces = current.Version
	return true, n.request("change", w.Key, func() error { return apply(w) })
}

func (n *node) Put(ctx context.Context, w origin.Write, data []byte) (origin.Object, error) {
	contents := string(data)
	_, err := n.publish(ctx, w, contents, func(w origin.Write) error { return n.change(w, contents) })
	return origin.Object{Version: contents}, err
}

func (n *node) Delete(ctx context.Context, w origin.Write) error {
	_, err := n.publish(ctx, w, "", func(w origin.Write) error { return n.change(w, "") })
	return err
}

func (n *node) CreateUpload(_ context.Context, w origin.Write) (u origin.Upload, err error) {
	err = n.request("create", w.Key, func() error {
		n.created++
		u = origin.Upload{Key: w.Key, ID: fmt.Sprint(n.created)}
		n.uploads[u.ID] = false
		return nil
	})
	return u, err
}

// addPart requires mu.
func (n *node) addPart(u origin.Upload) error {
	if _, open := n.uploads[u.ID]; !open {
		return origin.ErrNoUpload
	}
	n.uploads[u.ID] = true
	return nil
}

func (n *node) Alone() bool { return n.alone.Load() }

func (*node) DeleteWait(context.Context) (time.Duration, error) { return 0, nil }

func (*node) MinUploadGeneration() (uint64, error) { return 0, nil }

func (w *world) newMonitor(cluster pieces.Cluster) *pieces.Monitor {
	log := slog.New(slog.DiscardHandler)
	return pieces.NewMonitor(pieces.MonitorConfig{Namespace: 1, Shard: w.shard, Cluster: cluster, Logger: log})
}

func (n *node) Condition(p *kvdv1.Piece) pieces.Condition {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.down[layout.ValueID(p.BlobId)] {
		return pieces.Unreachable
	}
	return pieces.Safe
}

func (n *node) SendPart(
	_ context.Context, _ *kvdv1.Change, u origin.Upload, p origin.Part, m layout.Manifest,
) (origin.Part, error) {
	err := n.request("part", u.Key, func() error {
		if n.down[m.Extents[0].ID] {
			return errors.New("no holder answers")
		}
		assert.Equal(n.t, p.Offset, m.Extents[0].Offset)
		p.Tag = n.large[m.Extents[0].ID]
		n.partsSent++
		return n.addPart(u)
	})
	return p, err
}

func (n *node) CopyParts(_ context.Context, u origin.Upload, source origin.Object) ([]origin.Part, error) {
	parts := []origin.Part{{Tag: source.Version}, {Tag: source.Version}, {Tag: source.Version}}
	return parts, n.request("copy", u.Key, func() error {
		if n.objects[source.Key].contents != source.Version {
			return origin.ErrChanged
		}
		return n.addPart(u)
	})
}

func (n *node) RelayParts(ctx context.Context, u origin.Upload, source origin.Object) ([]origin.Part, error) {
	return n.CopyParts(ctx, u, source)
}

func (*node) Assemble(context.Context, origin.Upload, []origin.Part) error { return nil }

func (n *node) Complete(
	ctx context.Context, w origin.Write, u origin.Upload, parts []origin.Part,
) (origin.Object, error) {
	assert.Len(n.t, parts, 3)
	for _, p := range parts {
		assert.NotEmpty(n.t, p.Tag)
	}
	sent, err := n.publish(ctx, w, parts[0].Tag, func(w origin.Write) error {
		if !n.uploads[u.ID] {
			return origin.ErrNoUpload
		}
		err := n.change(w, parts[0].Tag)
		if err == nil {
			delete(n.uploads, u.ID)
		}
		return err
	})
	if err == nil && !sent {
		err = n.Abort(ctx, u)
	}
	return origin.Object{Version: parts[0].Tag}, err
}

func (n *node) Abort(_ context.Context, u origin.Upload) error {
	return n.request("abort", u.Key, func() error {
		delete(n.uploads, u.ID)
		return nil
	})
}
