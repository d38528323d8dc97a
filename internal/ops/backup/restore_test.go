package backup

import (
	"bytes"
	"context"
	"errors"
	"io"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
)

// The namespace "data" has different IDs in the backup and in the target.
const (
	sourceID = 7
	targetID = 2
)

var errImport = errors.New("injected failure")

// A fakeTarget has one shard, and takes one import at a time.
type fakeTarget struct {
	Target // the tests have no large values

	cluster *kvdv1.BackupCluster
	keys    map[string]uint32 // the namespace of each key
	failKey string
}

func newFakeTarget() *fakeTarget {
	return &fakeTarget{cluster: &kvdv1.BackupCluster{MaxInlineBytes: 1 << 20}, keys: map[string]uint32{}}
}

func (f *fakeTarget) Cluster() *kvdv1.BackupCluster { return f.cluster }

func (f *fakeTarget) Keys(context.Context, bool) (uint64, error) { return uint64(len(f.keys)), nil }

func (f *fakeTarget) Prepare(
	_ context.Context, _ []*kvdv1.NamespaceInfo, tokens []*kvdv1.TokenRecord,
) (map[string]uint32, error) {
	f.cluster.Tokens = append(f.cluster.Tokens, tokens...)
	return map[string]uint32{"data": targetID}, nil
}

func (f *fakeTarget) Split(items []*kvdv1.BackupItem) map[uint32][]*kvdv1.BackupItem {
	return map[uint32][]*kvdv1.BackupItem{1: items}
}

func (f *fakeTarget) Import(_ context.Context, _ uint32, items []*kvdv1.BackupItem) (*kvdv1.ImportResponse, error) {
	resp := &kvdv1.ImportResponse{}
	for _, it := range items {
		switch key := string(it.GetKey()); {
		case key == f.failKey:
			return nil, errImport
		case f.keys[key] != 0:
			resp.Identical++
		default:
			f.keys[key] = it.GetNamespaceId()
			resp.Applied++
		}
	}
	return resp, nil
}

func (f *fakeTarget) restore(ctx context.Context, file []byte, opts RestoreOptions) (Restored, error) {
	opts.Parallel = 1
	opts.OnBytes = func(uint64) {}
	opts.OnShard = func(uint32) {}
	return Restore(ctx, f, func(context.Context) io.Reader { return bytes.NewReader(file) }, opts)
}

// backupOf returns a backup with the token "job", and a shard for each key.
func backupOf(t *testing.T, keys ...string) []byte {
	c := content{cluster: &kvdv1.BackupCluster{
		ClusterId:  "source",
		Shards:     uint32(len(keys)),
		Namespaces: []*kvdv1.NamespaceInfo{{Id: sourceID, Name: "data"}},
		Tokens:     []*kvdv1.TokenRecord{{Info: &kvdv1.TokenInfo{Id: "old", Name: "job"}}},
	}}
	for i, key := range keys {
		it := &kvdv1.BackupItem{NamespaceId: sourceID, Key: []byte(key), Value: []byte("value")}
		c.shards = append(c.shards, &kvdv1.BackupShard{Shard: uint32(i + 1), Keys: 1, Bytes: ItemBytes(it)})
		c.pages = append(c.pages, [][]*kvdv1.BackupItem{{it}})
	}
	var file bytes.Buffer
	c.write(t, &file)
	return file.Bytes()
}

func TestRestoreResumesAfterAFailure(t *testing.T) {
	file := backupOf(t, "a", "b")
	target := newFakeTarget()
	target.failKey = "b"
	got, err := target.restore(t.Context(), file, RestoreOptions{})
	require.ErrorIs(t, err, errImport)
	require.NotErrorIs(t, err, context.Canceled)
	require.True(t, got.Started)
	require.Empty(t, target.cluster.Tokens, "tokens come last")

	target.failKey = ""
	got, err = target.restore(t.Context(), file, RestoreOptions{Resume: true})
	require.NoError(t, err)
	require.EqualValues(t, 1, got.Identical, "key a")
	require.EqualValues(t, 1, got.Applied, "key b")
	require.Equal(t, map[string]uint32{"a": targetID, "b": targetID}, target.keys)
	require.Len(t, target.cluster.Tokens, 1)
}

func TestRestoreOfATruncatedStream(t *testing.T) {
	file := backupOf(t, "a")
	target := newFakeTarget()
	got, err := target.restore(t.Context(), file[:len(file)-1], RestoreOptions{})
	require.ErrorIs(t, err, ErrTruncated)
	require.EqualValues(t, 1, got.Applied)
	require.Empty(t, target.cluster.Tokens)
}

func TestRestoreRefusesTarget(t *testing.T) {
	file := backupOf(t, "a")
	summary, err := Verify(bytes.NewReader(file), func(int64) {})
	require.NoError(t, err)
	for name, tc := range map[string]struct {
		prepare func(*fakeTarget)
		want    error
	}{
		"has a key": {prepare: func(f *fakeTarget) { f.keys["other"] = targetID }, want: ErrNotEmpty},
		"has a namespace": {
			prepare: func(f *fakeTarget) { f.cluster.Namespaces = []*kvdv1.NamespaceInfo{{Name: "other"}} },
			want:    ErrNotEmpty,
		},
		"has another token of the same name": {
			prepare: func(f *fakeTarget) {
				f.cluster.Tokens = []*kvdv1.TokenRecord{{Info: &kvdv1.TokenInfo{Id: "new", Name: "job"}}}
			},
			want: kvd.ErrAlreadyExists,
		},
		"takes only smaller values": {
			prepare: func(f *fakeTarget) { f.cluster.MaxInlineBytes = summary.MaxValue - 1 },
			want:    kvd.ErrInvalid,
		},
	} {
		target := newFakeTarget()
		tc.prepare(target)
		got, err := target.restore(t.Context(), file, RestoreOptions{Summary: summary})
		require.ErrorIs(t, err, tc.want, name)
		require.False(t, got.Started, name)
		require.NotContains(t, target.keys, "a", name)
	}
}
