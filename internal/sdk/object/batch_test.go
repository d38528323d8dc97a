package object

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/chunk"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/rdma/bufpool"
	"github.com/kvd-io/kvd/storage/layout"
)

// store is a finder and the chunks of its origin objects. The value of each version of an object is
// its origin version, and only the current version has chunks.
type store struct {
	finder
	recorded    map[string]string // the version in each key's record
	current     map[string]string // the version in the origin
	lookups     int
	invalidated []string
}

func manifestOf(version string) *layout.Manifest {
	return &layout.Manifest{
		ID:            layout.ValueID{1},
		Size:          int64(len(version)),
		ChunkSize:     layout.ChunkSize,
		InOrigin:      true,
		OriginVersion: version,
	}
}

func (s *store) lookup(_ context.Context, key, _ []byte, _ read.Options) (read.Record, error) {
	s.lookups++
	version, ok := s.recorded[string(key)]
	if !ok {
		return read.Record{}, kvd.ErrNotFound
	}
	return read.Record{Manifest: manifestOf(version), Version: uint64(len(version))}, nil
}

func (s *store) lookupMany(
	ctx context.Context, keys [][]byte, results []read.Result, _ *read.Packer, opts read.Options,
) {
	for i, key := range keys {
		results[i].Record, results[i].Err = s.lookup(ctx, key, nil, opts)
	}
}

func (s *store) invalidate(_ context.Context, o *Object) {
	key := o.Key
	s.invalidated = append(s.invalidated, string(key))
	if version, ok := s.current[string(key)]; ok {
		s.recorded[string(key)] = version
	}
}

func (*store) lost(*Object) error { return kvd.ErrCorrupt }

func (s *store) Read(_ context.Context, ranges []chunk.Range) []chunk.Result {
	results := make([]chunk.Result, len(ranges))
	for i := range ranges {
		r := &ranges[i]
		if r.Manifest.OriginVersion == s.current[string(r.Key)] {
			copy(r.Dst, r.Manifest.OriginVersion)
		} else {
			results[i].Err = kvd.ErrChanged
		}
	}
	return results
}

// A listed item is read at its version or fails, while a key follows the object to its new version.
func TestGetManyWhileObjectsChange(t *testing.T) {
	for name, dst := range map[string][]byte{"allocated": nil, "packed": make([]byte, len("same"+"newer"))} {
		t.Run(name, func(t *testing.T) {
			s := &store{
				recorded: map[string]string{"a": "same", "b": "old", "c": "old"},
				current:  map[string]string{"a": "same", "b": "newer", "c": "newer"},
			}
			ns := &Namespace{finder: s, chunks: s}
			b := NewBatch()
			defer b.Release()
			b.Add([]byte("b"), manifestOf("old").Encode(), 3)
			b.Add([]byte("c"), nil, 0)
			b.Add([]byte("a"), manifestOf("same").Encode(), 4)
			b.Add([]byte("missing"), nil, 0)
			b.Add([]byte("a"), []byte("not a handle"), 4)
			results := ns.GetMany(t.Context(), b, dst, read.Options{})
			require.ErrorIs(t, results[0].Err, kvd.ErrChanged)
			require.ErrorIs(t, results[3].Err, kvd.ErrNotFound)
			require.ErrorIs(t, results[4].Err, kvd.ErrInvalid)
			for i, want := range map[int]string{1: "newer", 2: "same"} {
				require.NoError(t, results[i].Err)
				require.Equal(t, want, string(results[i].Data))
				if dst != nil {
					require.Same(t, &dst[results[i].Offset], &results[i].Data[0])
				}
			}
			require.Equal(t, []string{"c"}, s.invalidated)
		})
	}
}

func TestListedItemsNeedNoLookup(t *testing.T) {
	s := &store{current: map[string]string{"a": "same"}}
	ns := &Namespace{finder: s, chunks: s}
	b := NewBatch()
	defer b.Release()
	b.Add([]byte("a"), manifestOf("same").Encode(), 4)
	r := ns.GetMany(t.Context(), b, nil, read.Options{})[0]
	require.NoError(t, r.Err)
	require.Equal(t, "same", string(r.Data))
	require.EqualValues(t, 4, r.Version)
	require.Zero(t, s.lookups)
}

// Get must not retry forever if the current version has no chunks.
func TestGetOfLostValue(t *testing.T) {
	s := &store{recorded: map[string]string{"a": "lost"}}
	ns := &Namespace{finder: s, chunks: s}
	_, err := ns.Get(t.Context(), []byte("a"), nil, read.Options{})
	require.ErrorIs(t, err, kvd.ErrCorrupt)
}

func (*store) Parallelism() int { return 1 }

func (*store) Buffers() *bufpool.Pool { return nil }
