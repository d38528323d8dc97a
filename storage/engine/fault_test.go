package engine

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/kvd-io/kvd/test/framework/memfs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// faults is an error injector that simulates a full disk. While it is switched on, the file
// operations selected by its match function return ENOSPC.
type faults struct {
	match func(op errorfs.Op) bool
	on    atomic.Bool
	hits  atomic.Int64
	next  atomic.Pointer[faults] // an additional injector
}

func (f *faults) MaybeError(op errorfs.Op) error {
	if next := f.next.Load(); next != nil {
		if err := next.MaybeError(op); err != nil {
			return err
		}
	}
	if f.on.Load() && f.match(op) {
		f.hits.Add(1)
		return syscall.ENOSPC
	}
	return nil
}

func (f *faults) String() string { return "faults" }

// injectFS also injects errors into files opened with ReuseForWrite, which errorfs does not wrap.
type injectFS struct {
	vfs.FS
	inj errorfs.Injector
}

func inject(fs vfs.FS, inj errorfs.Injector) vfs.FS { return &injectFS{errorfs.Wrap(fs, inj), inj} }

func (f *injectFS) ReuseForWrite(oldname, newname string, c vfs.DiskWriteCategory) (vfs.File, error) {
	if err := f.inj.MaybeError(errorfs.Op{Kind: errorfs.OpReuseForWrite, Path: newname}); err != nil {
		return nil, err
	}
	if err := f.Rename(oldname, newname); err != nil {
		return nil, err
	}
	return f.OpenReadWrite(newname, c)
}

func kindOf(suffix string, kinds ...errorfs.OpKind) func(op errorfs.Op) bool {
	return func(op errorfs.Op) bool {
		for _, k := range kinds {
			if op.Kind == k && strings.Contains(op.Path, suffix) {
				return true
			}
		}
		return false
	}
}

// After any log write failure, the commit fails, OnFatal is called once, reads and Close still
// work, and acknowledged entries survive.
func TestLogWriteFails(t *testing.T) {
	testutil.Slow(t)
	// The cases mostly wait for tableBackoff, so more of them run at once than -parallel would allow.
	var running sync.WaitGroup
	defer running.Wait()
	for name, match := range map[string]func(op errorfs.Op) bool{
		"write":    kindOf(".log", errorfs.OpFileWrite),
		"sync":     kindOf(".log", errorfs.OpFileSync, errorfs.OpFileSyncData, errorfs.OpFileSyncTo),
		"rotation": kindOf(".log", errorfs.OpCreate, errorfs.OpReuseForWrite),
		"rotationdir": func(op errorfs.Op) bool {
			return op.Kind == errorfs.OpFileSync && strings.HasSuffix(op.Path, "/wal")
		},
		"manifest": kindOf("MANIFEST", errorfs.OpFileWrite, errorfs.OpFileSync),
	} {
		// Fail both in the first segment, which is prefilled, and in a later one, which is not.
		for before := 1; before <= 3; before += 2 {
			running.Go(func() {
				t.Run(fmt.Sprint(name, before), func(t *testing.T) {
					if before > 1 && name != "write" {
						testutil.Slow(t)
					}
					testLogWriteFails(t, name, match, before)
				})
			})
		}
	}
}

func testLogWriteFails(t *testing.T, name string, match func(op errorfs.Op) bool, before int) {
	mem := memfs.New()
	f := &faults{match: match}
	cfg := testConfig(inject(mem, f))
	cfg.walBytes = 4 << 20 // large enough that prefilled zeros follow the last WAL record
	fatal := make(chan error, 10)
	cfg.OnFatal = func(err error) { fatal <- err }
	e := open(t, cfg)
	model := &logModel{}
	appendOne := func() error {
		es := entriesOf(model.last()+1, model.last()+2, 1)
		es[0].Data = bytes.Repeat([]byte("x"), 100<<10)
		b := e.NewLogBatch()
		err := b.Append(1, es)
		if err == nil {
			err = b.Commit(true)
		}
		b.Discard()
		if err == nil {
			model.append(es)
		}
		return err
	}
	for range before {
		require.NoError(t, appendOne())
	}
	f.on.Store(true)
	var err error
	for i := 0; err == nil; i++ {
		require.Less(t, i, 1000)
		if err = appendOne(); err == nil && name == "manifest" {
			err = e.flushStore(e.log, "log")
		}
	}
	require.ErrorIs(t, err, ErrFailed)
	require.ErrorIs(t, err, syscall.ENOSPC)
	require.ErrorIs(t, appendOne(), ErrFailed)
	require.ErrorIs(t, e.Group(1).NewBatch().Commit(), ErrFailed)
	require.ErrorContains(t, <-fatal, "log")
	requireLog(t, e, 1, model)
	images := map[string]*memfs.FS{}
	clone := func(when string) {
		images[when] = mem.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 100, RNG: rand.New(rand.NewPCG(1, 2))})
	}
	clone("immediately")
	if name != "manifest" { // a flush cannot finish without the MANIFEST
		// A flush makes Pebble start a new WAL segment. That segment must not be created on disk:
		// the failed one is incomplete, which Pebble tolerates only in the last segment.
		tables := &faults{match: kindOf(".sst", errorfs.OpCreate, errorfs.OpFileWrite)}
		tables.on.Store(true)
		f.next.Store(tables)
		done, err := asDB(e.log).AsyncFlush()
		require.NoError(t, err)
		testutil.Eventually(t, "flush to fail", func() bool { return tables.hits.Load() > 0 })
		clone("after WAL rotation")
		tables.on.Store(false)
		f.on.Store(false)
		<-done
		clone("after a flush")
	}
	f.on.Store(false)
	_ = e.Close() // may fail, but must not hang
	clone("after Close")
	require.Empty(t, fatal)
	for when, fs := range images {
		t.Log(when)
		e := openChecked(t, testConfig(fs))
		st, err := e.OpenLog(1)
		require.NoError(t, err)
		// The failed append may have reached the disk.
		require.GreaterOrEqual(t, st.Last, model.last())
		require.LessOrEqual(t, st.Last, model.last()+1)
	}
}

// A flush that fails on a full disk is retried without losing data.
func TestFlushFindsDiskFull(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	f := &faults{match: kindOf(".sst", errorfs.OpCreate, errorfs.OpFileWrite)}
	cfg := testConfig(inject(mem, f))
	var reported atomic.Int64
	cfg.OnBackgroundError = func(err error) {
		if errors.Is(err, syscall.ENOSPC) {
			reported.Add(1)
		}
	}
	e := openChecked(t, cfg)
	g := e.Group(1)
	put := func(applied uint64) {
		b := g.NewBatch()
		require.NoError(t, b.Put(1, []byte("k"), Value{Data: []byte("v")}))
		require.NoError(t, b.SetMeta(Meta{Applied: applied}))
		require.NoError(t, b.Commit())
	}
	put(1)
	require.NoError(t, e.Flush())
	f.on.Store(true)
	put(2)
	require.ErrorContains(t, e.Flush(), "free space")
	require.Positive(t, reported.Load())
	require.Positive(t, e.Metrics().BackgroundErrors)
	durable, err := g.DurableApplied()
	require.NoError(t, err)
	require.EqualValues(t, 1, durable)
	v, ok, err := g.Get(1, []byte("k"))
	require.NoError(t, err)
	require.True(t, ok)
	require.Equal(t, "v", string(v.Data))
	f.on.Store(false)
	require.NoError(t, e.Flush())
	durable, err = g.DurableApplied()
	require.NoError(t, err)
	require.EqualValues(t, 2, durable)
}

func TestCloseWithFullDiskReturns(t *testing.T) {
	t.Parallel()
	f := &faults{match: kindOf(".sst", errorfs.OpCreate, errorfs.OpFileWrite)}
	e := open(t, testConfig(inject(vfs.NewMem(), f)))
	b := e.Group(1).NewBatch()
	require.NoError(t, b.SetMeta(Meta{Applied: 1}))
	require.NoError(t, b.Commit())
	f.on.Store(true)
	require.Error(t, e.Close())
	require.ErrorIs(t, e.Close(), ErrClosed)
	_, err := e.Group(1).Meta()
	require.ErrorIs(t, err, ErrClosed)
	_, err = e.OpenLog(1)
	require.ErrorIs(t, err, ErrClosed)
}

// crashPoints records what a crash would leave on disk before every operation that changes the
// disk.
type crashPoints struct {
	mem    *memfs.FS
	on     atomic.Bool
	every  int64
	n      atomic.Int64
	images chan *memfs.FS
	taking sync.RWMutex // read-locked while the disk's contents are being captured
}

func (c *crashPoints) MaybeError(op errorfs.Op) error {
	c.taking.RLock()
	defer c.taking.RUnlock()
	if c.on.Load() && op.Kind.ReadOrWrite() == errorfs.OpIsWrite && c.n.Add(1)%c.every == 0 {
		select {
		case c.images <- c.mem.CrashClone(vfs.CrashCloneCfg{}):
		default:
		}
	}
	return nil
}

func (c *crashPoints) String() string { return "crash points" }

// stop returns the current disk image followed by the captured ones. It waits for a capture in
// progress, which would otherwise appear in the next call's result.
func (c *crashPoints) stop() []*memfs.FS {
	c.taking.Lock()
	defer c.taking.Unlock()
	c.on.Store(false)
	images := []*memfs.FS{c.mem.CrashClone(vfs.CrashCloneCfg{})}
	for len(c.images) > 0 {
		images = append(images, <-c.images)
	}
	return images
}

func putAll(t *testing.T, g *Group, applied uint64, n int, data string) {
	t.Helper()
	b := g.NewBatch()
	for i := range n {
		require.NoError(t, b.Put(1, benchKey(i), Value{Data: []byte(data), Version: applied}))
	}
	require.NoError(t, b.SetMeta(Meta{Applied: applied, Conf: &raftpb.ConfState{}}))
	require.NoError(t, b.Commit())
}

// A crash while installing a snapshot leaves exactly the old state or the new one.
func TestCrashWhileInstalling(t *testing.T) {
	src := openChecked(t, testConfig(vfs.NewMem()))
	putAll(t, src.Group(1), 50, 30, "new")
	c := &crashPoints{mem: memfs.New(), every: 1, images: make(chan *memfs.FS, 500)}
	e := open(t, testConfig(inject(c.mem, c)))
	putAll(t, e.Group(1), 10, 40, "old")
	require.NoError(t, e.Flush())
	putAll(t, e.Group(1), 11, 50, "old")
	c.on.Store(true)
	st, err := e.NewIncoming(1)
	require.NoError(t, err)
	snap, err := src.Group(1).OpenSnapshot()
	require.NoError(t, err)
	require.NoError(t, snap.Items(st.Add))
	require.NoError(t, snap.Close())
	require.NoError(t, st.Finish())
	_, err = st.Install()
	require.NoError(t, err)
	after := c.mem.CrashClone(vfs.CrashCloneCfg{})
	commitLog(t, e, func(b *LogBatch) error { return b.Reset(1, 50, 0) })
	require.NoError(t, e.Close())
	images := c.stop()
	require.Greater(t, len(images), 20)
	seen := map[uint64]int{}
	check := func(image *memfs.FS) uint64 {
		e := open(t, testConfig(image))
		defer func() { require.NoError(t, e.Close()) }()
		require.NoError(t, e.Check())
		m, err := e.Group(1).Meta()
		require.NoError(t, err)
		want, keys := "old", 40
		switch m.Applied {
		case 11:
			keys = 50
		case 50:
			want, keys = "new", 30
		}
		n := 0
		require.NoError(t, e.Group(1).Scan(func(_ uint32, _ []byte, v Value) error {
			n++
			require.Equal(t, want, string(v.Data))
			return nil
		}))
		require.Equal(t, keys, n)
		names, err := image.List("data")
		require.NoError(t, err)
		require.NotContains(t, names, incomingDir)
		// The log is reset only after the state is installed.
		log, err := e.OpenLog(1)
		require.NoError(t, err)
		require.True(t, log.Last == 0 || (log.Last == 50 && m.Applied == 50))
		seen[m.Applied]++
		return m.Applied
	}
	for _, image := range images {
		check(image)
	}
	require.EqualValues(t, 50, check(after), "Install must be durable")
	require.Positive(t, seen[10]+seen[11])
	require.Positive(t, seen[50])
}

// A crash during a commit leaves the log as it was before or after that batch. The test does not
// fill the prefilled WAL segments, so recovery also sees their trailing zeros.
func TestCrashWhileLogging(t *testing.T) {
	rng := newRand(t)
	c := &crashPoints{mem: memfs.New(), every: 7, images: make(chan *memfs.FS, 60)}
	cfg := testConfig(inject(c.mem, c))
	cfg.walBytes = 2 << 20
	e := open(t, cfg)
	model := &logModel{}
	acked := model.clone()
	type image struct {
		fs           *memfs.FS
		before, next *logModel
	}
	var images []image
	for i := range iterations(120) {
		b := e.NewLogBatch()
		model.step(t, rng, b, 1, 400)
		if i%10 == 0 {
			require.NoError(t, asDB(e.log).Flush())
		}
		c.on.Store(true)
		require.NoError(t, b.Commit(true))
		for _, fs := range c.stop()[1:] {
			images = append(images, image{fs, acked, model.clone()})
		}
		acked = model.clone()
	}
	require.NoError(t, e.Close())
	require.NotEmpty(t, images)
	for _, im := range images {
		cfg := testConfig(im.fs)
		e := open(t, cfg)
		require.NoError(t, e.Check())
		requireEither(t, e, 1, im.before, im.next)
		require.NoError(t, e.Close())
	}
}

// An ingestion is durable on return even if it overlaps a memtable. By default Pebble would queue
// it and rely on the WAL, which the state store lacks.
func TestIngestionIsDurable(t *testing.T) {
	mem := memfs.New()
	e := open(t, testConfig(mem))
	putAll(t, e.Group(1), 10, 40, "old")
	st, err := e.NewIncoming(1)
	require.NoError(t, err)
	snap, err := e.Group(1).OpenSnapshot()
	require.NoError(t, err)
	require.NoError(t, snap.Items(st.Add))
	require.NoError(t, snap.Close())
	require.NoError(t, st.Finish())
	putAll(t, e.Group(1), 11, 50, "older than the ingestion")
	lower, upper := groupBounds(1)
	require.NoError(t, e.ingest(st.tables, lower, upper))
	crashed := mem.CrashClone(vfs.CrashCloneCfg{})
	require.NoError(t, st.Abort())
	require.NoError(t, e.Close())
	e = openChecked(t, testConfig(crashed))
	m, err := e.Group(1).Meta()
	require.NoError(t, err)
	require.EqualValues(t, 10, m.Applied)
	require.EqualValues(t, 40, m.Keys)
}
