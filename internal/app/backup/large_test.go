package backup

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

func TestLargeValue(t *testing.T) {
	m := layout.Manifest{Size: 4, ChunkSize: 2, Digest: layout.Digest([]byte("abcd"))}
	it := &kvdv1.BackupItem{NamespaceId: 1, Key: []byte("k"), Value: m.Encode(), Manifest: true}
	var file, contents bytes.Buffer
	w, err := NewWriter(&file)
	require.NoError(t, err)
	write := func(chunks ...string) error {
		return w.Large(it, func(i int64) ([]byte, error) { return []byte(chunks[i]), nil })
	}
	require.NoError(t, w.Cluster(&kvdv1.BackupCluster{Shards: 1, Namespaces: []*kvdv1.NamespaceInfo{{Id: 1, Name: "a"}}}))
	require.NoError(t, w.BeginShard(&kvdv1.BackupShard{Shard: 1, Keys: 1, Bytes: ItemBytes(it)}))
	mark := w.Mark()
	require.NoError(t, write("ab", "cd"))
	require.NoError(t, w.EndShard())
	_, err = w.Finish()
	require.NoError(t, err)

	summary, err := Verify(bytes.NewReader(file.Bytes()), nil)
	require.NoError(t, err)
	require.Equal(t, ItemBytes(it)+4, summary.End.GetBytes())
	r, err := NewReader(bytes.NewReader(file.Bytes()))
	for rec := (Record{}); err == nil && rec.Large == nil; {
		rec, err = r.Next()
	}
	require.NoError(t, err)
	require.NoError(t, r.CopyContents(&contents))
	require.Equal(t, "abcd", contents.String())

	for _, wrong := range []string{"cx", "cde", ""} {
		file.Truncate(int(mark.Offset))
		w.Rollback(mark)
		require.ErrorIs(t, write("ab", wrong), ErrCorrupt)
		require.NoError(t, w.record(kindData, &kvdv1.BackupItem{Value: []byte(wrong)}))
		_, err = Verify(bytes.NewReader(file.Bytes()), nil)
		require.ErrorIs(t, err, ErrCorrupt)
	}
}
