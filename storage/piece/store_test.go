package piece

import (
	"bytes"
	"context"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/protoalias"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/faultfs"
	"github.com/kvd-io/kvd/test/framework/memfs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// A sample is a piece and the name of one of its copies.
type sample struct {
	ID
	chunkSize int
	data      []byte
}

func newSample(rng *rand.Rand, chunkSize, size int) sample {
	p := sample{chunkSize: chunkSize, data: make([]byte, size)}
	p.ID = ID{Namespace: 7, First: rng.Int64N(9)*layout.PieceChunks + rng.Int64N(8), Copy: rng.Uint64()}
	random := rand.NewChaCha8([32]byte{byte(rng.Uint32()), byte(rng.Uint32()), byte(rng.Uint32()), byte(rng.Uint32())})
	_, _ = random.Read(p.Blob[:])
	_, _ = random.Read(p.data)
	return p
}

func (p sample) chunks() [][]byte { return slices.Collect(slices.Chunk(p.data, p.chunkSize)) }

func (p sample) contents() Contents {
	var sums []uint64
	for _, c := range p.chunks() {
		sums = append(sums, layout.ValueSum(c))
	}
	return Contents{ChunkSize: p.chunkSize, Size: int64(len(p.data)), Checksum: layout.PieceSum(sums)}
}

func (p sample) chunk(i int) Chunk {
	return Chunk{Namespace: p.Namespace, Blob: p.Blob, Index: p.First + int64(i), Size: len(p.chunks()[i])}
}

type fixture struct {
	*Store
	t        *testing.T
	borrowed atomic.Int32 // the buffers that the store has not released
}

func open(t *testing.T, fs vfs.FS, dirs ...string) *fixture {
	s := &fixture{Store: Open(Config{Dirs: dirs, FS: fs, Logger: slog.New(slog.DiscardHandler)}), t: t}
	t.Cleanup(s.Close)
	return s
}

func (s *fixture) create(p sample) error {
	return s.Create(s.t.Context(), p.ID, p.chunkSize, len(p.chunks())+1)
}

func (s *fixture) write(p sample, i int) error {
	data := p.chunks()[i]
	b := &Batch{Blob: p.Blob, First: p.First + int64(i), ChunkSize: p.chunkSize, Size: len(data)}
	b.Buf = *protoalias.Buffers.Get(b.BufferSize())
	copy(b.Data(0), data)
	require.False(s.t, b.Verify([]uint64{layout.ValueSum(data) + 1}))
	require.True(s.t, b.Verify([]uint64{layout.ValueSum(data)}))
	s.borrowed.Add(1)
	return s.Write(p.ID, b, func() { s.borrowed.Add(-1) })
}

func (s *fixture) confirm(p sample) error { return s.Confirm(s.t.Context(), p.ID, p.contents()) }

func (s *fixture) store(p sample) {
	require.NoError(s.t, s.create(p))
	for i := range p.chunks() {
		require.NoError(s.t, s.write(p, i))
	}
	require.NoError(s.t, s.confirm(p))
}

// read reads a range of a chunk, and requires that it fails or has the right bytes.
func (s *fixture) read(p sample, i, off, n int) error {
	got := make([]byte, n)
	err := s.ReadAt(s.t.Context(), p.chunk(i), got, off)
	require.True(s.t, err != nil || bytes.Equal(p.chunks()[i][off:][:n], got), "chunk %d has other contents", i)
	return err
}

func (s *fixture) requireReadable(rng *rand.Rand, p sample) {
	for i, c := range p.chunks() {
		off := rng.IntN(len(c))
		require.NoError(s.t, s.read(p, i, 0, len(c)))
		require.NoError(s.t, s.read(p, i, off, 1+rng.IntN(len(c)-off)))
	}
}

// Whatever has been confirmed survives a loss of power, and nothing incomplete is confirmed or read.
func TestCrashes(t *testing.T) {
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	testutil.Bubble(t, func(t *testing.T) {
		fs := memfs.New()
		var confirmed, complete, incomplete []sample
		for range 30 {
			s := open(t, fs, "/a/pieces/c", "/b/c/pieces/c")
			for _, p := range confirmed {
				s.requireReadable(rng, p)
				require.NoError(t, s.confirm(p))
			}
			for _, p := range incomplete {
				require.Error(t, s.confirm(p))
				require.ErrorIs(t, s.read(p, 0, 0, 1), ErrNotFound)
				require.NoError(t, s.Remove(t.Context(), p.ID))
			}
			for _, p := range complete {
				require.NoError(t, s.confirm(p))
			}
			confirmed = append(confirmed, complete...)
			complete, incomplete = nil, nil
			for len(confirmed) > 4 {
				require.NoError(t, s.Remove(t.Context(), confirmed[0].ID))
				confirmed = confirmed[1:]
			}

			for range rng.IntN(4) {
				chunkSize := []int{1, 4096, 8200, layout.BlockSize + 5000}[rng.IntN(4)]
				p := newSample(rng, chunkSize, 1+rng.IntN(4*chunkSize))
				require.NoError(t, s.create(p))
				order := rng.Perm(len(p.chunks()))
				switch rng.IntN(3) {
				case 0:
					order = order[1:]
					incomplete = append(incomplete, p)
				case 1:
					complete = append(complete, p)
				default:
					confirmed = append(confirmed, p)
				}
				for _, i := range order {
					require.NoError(t, s.write(p, i))
				}
				if len(confirmed) > 0 && confirmed[len(confirmed)-1].ID == p.ID {
					require.NoError(t, s.confirm(p))
					require.ErrorIs(t, s.write(p, 0), ErrSealed)
				}
			}
			synctest.Wait()
			require.Zero(t, s.borrowed.Load())
			if rng.IntN(2) == 0 { // otherwise only the process dies
				fs = fs.CrashClone(vfs.CrashCloneCfg{})
				incomplete = append(incomplete, complete...)
				complete = nil
			}
			s.Close()
			require.Zero(t, s.Reserved())
		}
	})
}

func TestChunksCannotChange(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 0))
	s := open(t, vfs.NewMem(), "/d")
	p := newSample(rng, 100, 300)
	require.NoError(t, s.create(p))
	require.NoError(t, s.create(p), "a retry")
	for _, i := range []int{0, 1, 1, 2} {
		require.NoError(t, s.write(p, i))
	}
	other := p
	other.data = make([]byte, 600)
	require.ErrorIs(t, s.write(other, 1), ErrInvalid)
	require.ErrorIs(t, s.write(other, 4), ErrInvalid, "beyond the reservation")

	// A piece can end before the chunks that its holder has.
	prefix := p
	prefix.data = p.data[:200]
	require.NoError(t, s.confirm(prefix))
	require.ErrorIs(t, s.read(p, 2, 0, 1), ErrNotFound)
	require.ErrorIs(t, s.confirm(p), ErrDamaged)
	s.requireReadable(rng, prefix)
}

// This test uses the host's file system, and so direct I/O.
func TestDamage(t *testing.T) {
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	last := recordSize(layout.ChunkSize)
	for name, damage := range map[string]func(b []byte) []byte{
		"header":    func(b []byte) []byte { b[last+rng.IntN(headerSize)] ^= 1; return b },
		"data":      func(b []byte) []byte { b[last+headerSize+rng.IntN(layout.ChunkSize)] ^= 1; return b },
		"misplaced": func(b []byte) []byte { copy(b[last:], b); return b },
		"truncated": func(b []byte) []byte { return b[:last+headerSize] },
	} {
		dir := t.TempDir()
		s := open(t, vfs.Default, dir)
		p := newSample(rng, layout.ChunkSize, 2*layout.ChunkSize)
		s.store(p)
		s.requireReadable(rng, p)
		path := s.drives[0].path(s.Files()[0])
		intact, err := os.ReadFile(path)
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(path, damage(slices.Clone(intact)), 0o600))

		before := s.Generation()
		_, scrubErr := s.Scrub(t.Context(), nil)
		require.NoError(t, scrubErr)
		require.NotEqual(t, before, s.Generation(), name)
		require.ErrorIs(t, s.confirm(p), ErrDamaged, name)
		require.ErrorIs(t, s.read(p, 1, 0, layout.ChunkSize), ErrDamaged, name)
		require.NoError(t, s.read(p, 0, 0, layout.ChunkSize), "the other chunk is intact")

		require.NoError(t, os.WriteFile(path, intact, 0o600))
		require.NoError(t, s.confirm(p), "a drive that has recovered")
		require.NoError(t, os.Remove(path))
		require.True(t, IsLost(s.confirm(p)))
	}
}

func TestShortageLosesNothing(t *testing.T) {
	seed := testutil.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 0))
	fs := vfs.NewMem()
	var stored []sample
	for _, dir := range []string{"/old", "/a", "/b"} {
		p := newSample(rng, 100, 200)
		open(t, fs, dir).store(p)
		stored = append(stored, p)
	}
	for shortage := range faultfs.Shortages(seed) {
		s := &fixture{t: t, Store: Open(Config{
			Dirs:   []string{"/a", "/b"},
			OldDir: "/old",
			FS:     errorfs.Wrap(fs, shortage),
			Logger: slog.New(slog.DiscardHandler),
		})}
		damaged, _ := s.Scrub(t.Context(), nil)
		require.Zero(t, damaged, "%v", shortage)
		for _, p := range stored {
			require.False(t, Lacks(s.read(p, 1, 0, 100)), "%v", shortage)
			require.False(t, IsLost(s.confirm(p)), "%v", shortage)
		}

		shortage.End()
		s.Refresh(t.Context())
		for _, p := range stored {
			require.NoError(t, s.confirm(p), "%v", shortage)
			s.requireReadable(rng, p)
		}
		require.EqualValues(t, 600, s.Bytes())
		s.Close()
	}
}

func TestBadDrive(t *testing.T) {
	for _, fault := range []faultfs.Fault{faultfs.Full, faultfs.Hung, faultfs.Broken, faultfs.Unsyncing} {
		testutil.Bubble(t, func(t *testing.T) {
			rng := rand.New(rand.NewPCG(1, 0))
			fs := faultfs.New(vfs.NewMem(), "/bad")
			defer fs.Set(faultfs.None)
			s := open(t, fs, "/good", "/bad")
			p := newSample(rng, 100, 800)
			require.NoError(t, s.create(p))
			require.Equal(t, 1, s.Drives()[1].Copies)

			fs.Set(fault)
			for i := range p.chunks() {
				_ = s.write(p, i) // the failure may not be known yet
			}
			require.Error(t, s.confirm(p), fault)
			require.Error(t, s.Drives()[1].Fault, fault)
			require.Zero(t, s.Reserved())
			synctest.Wait()
			require.LessOrEqual(t, s.borrowed.Load(), int32(1), "only a hung call keeps its buffer")
			for range 4 {
				s.store(newSample(rng, 100, 800))
			}
			require.Equal(t, 4, s.Drives()[0].Copies)

			fs.Set(faultfs.None)
			time.Sleep(faultTime)
			require.Zero(t, s.borrowed.Load())
			require.Error(t, s.confirm(p), "a second sync proves nothing")
			require.NoError(t, s.Drives()[1].Fault)
			require.NoError(t, s.Remove(t.Context(), p.ID))
			left, err := List(fs, "/bad")
			require.NoError(t, err)
			require.Empty(t, left)
		})
	}
}

// slowLog delays whoever logs, which holds a background write in the middle of its failure handling.
type slowLog struct{}

func (slowLog) Write(p []byte) (int, error) {
	time.Sleep(time.Second)
	return len(p), nil
}

func TestDriveFailsWithItsCopy(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		fs := faultfs.New(vfs.NewMem(), "/bad")
		log := slog.New(slog.NewTextHandler(slowLog{}, nil))
		s := &fixture{Store: Open(Config{Dirs: []string{"/bad"}, FS: fs, Logger: log}), t: t}
		defer s.Close()
		p := newSample(rand.New(rand.NewPCG(1, 0)), 100, 100)
		require.NoError(t, s.create(p))

		fs.Set(faultfs.Full)
		require.NoError(t, s.write(p, 0))
		synctest.Wait()
		require.Error(t, s.confirm(p))
		require.Error(t, s.Drives()[0].Fault)
	})
}

// countedBuffer is a Buffer that counts its references.
type countedBuffer struct {
	data []byte
	refs atomic.Int32
}

func (b *countedBuffer) Bytes() []byte { return b.data }
func (b *countedBuffer) Retain()       { b.refs.Add(1) }
func (b *countedBuffer) Release()      { b.refs.Add(-1) }

func TestHungRead(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		fs := faultfs.New(vfs.NewMem(), "/d")
		s := open(t, fs, "/d")
		p := newSample(rand.New(rand.NewPCG(1, 0)), 100, 100)
		s.store(p)
		before := s.Generation()

		fs.Set(faultfs.Hung)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		buf := &countedBuffer{data: make([]byte, p.chunk(0).BufferSize(0, 100))}
		_, err := s.Read(ctx, p.chunk(0), 0, 100, buf)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.EqualValues(t, 1, buf.refs.Load())
		time.Sleep(stallAfter)
		require.NotEqual(t, before, s.Generation())
		require.ErrorIs(t, s.confirm(p), ErrStalled)
		require.False(t, Lacks(s.read(p, 0, 0, 1)), "the data is not lost")

		fs.Set(faultfs.None)
		synctest.Wait()
		require.Zero(t, buf.refs.Load())
		require.NoError(t, s.confirm(p))
	})
}

// smallFS has a fixed amount of space available.
type smallFS struct {
	vfs.FS
	available int
}

func (fs smallFS) GetDiskUsage(string) (vfs.DiskUsage, error) {
	return vfs.DiskUsage{AvailBytes: uint64(fs.available)}, nil
}

func TestOpenCopiesReserveSpace(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 0))
	s := open(t, smallFS{vfs.NewMem(), 5 * recordSize(100)}, "/d")
	first := newSample(rng, 100, 200)
	second := newSample(rng, 100, 200)
	require.NoError(t, s.create(first))
	require.ErrorIs(t, s.create(second), ErrNoDrive)
	require.NoError(t, s.Remove(t.Context(), first.ID))
	require.NoError(t, s.create(second))
}

func TestNames(t *testing.T) {
	p := newSample(rand.New(rand.NewPCG(1, 0)), 100, 200)
	for _, f := range []File{{ID: p.ID}, {p.ID, p.contents()}} {
		got, ok := ParseName(f.Name())
		require.True(t, ok)
		require.Equal(t, f, got)
		for _, other := range []string{"", f.Name() + "~", "0" + f.Name(), f.Name()[:20]} {
			_, ok := ParseName(other)
			require.False(t, ok, other)
		}
	}
	_, ok := ParseName(File{p.ID, Contents{Size: 1}}.Name())
	require.False(t, ok)
}
