package backup

import (
	"bytes"
	"io"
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
		return w.Large(it, func(s layout.Span) ([]byte, error) { return []byte(chunks[s.Index]), nil })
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
	require.NoError(t, firstLarge(t, file.Bytes()).CopyContents(&contents))
	require.Equal(t, "abcd", contents.String())

	// A damaged value is left out, and the rest of the backup stays valid.
	for _, wrong := range []string{"cx", "cde", ""} {
		file.Truncate(int(mark.Offset))
		w.Rollback(mark)
		w.open = &kvdv1.BackupShard{Shard: 1, Keys: 1, Bytes: ItemBytes(it)}
		w.got = counts{}
		require.ErrorIs(t, write("ab", wrong), ErrOmitted)
		require.NoError(t, w.EndShard())
		_, err = w.Finish()
		require.NoError(t, err)
		_, err = Verify(bytes.NewReader(file.Bytes()), nil)
		require.NoError(t, err)
		require.ErrorIs(t, firstLarge(t, file.Bytes()).CopyContents(io.Discard), ErrOmitted)
	}

	// The manifest of a composed value has no digest, so the one after the data must be checked.
	file.Truncate(int(mark.Offset))
	w.Rollback(mark)
	m.Digest = [16]byte{}
	it.Value = m.Encode()
	digest := layout.Digest([]byte("abcd"))
	require.NoError(t, w.record(kindLarge, it))
	require.NoError(t, w.record(kindData, &kvdv1.BackupItem{Value: []byte("abcx")}))
	require.NoError(t, w.record(kindDigest, &kvdv1.BackupItem{Value: digest[:]}))
	require.ErrorIs(t, firstLarge(t, file.Bytes()).CopyContents(io.Discard), ErrCorrupt)
}

// firstLarge returns a Reader that has just read the item of the first large value.
func firstLarge(t *testing.T, file []byte) *Reader {
	r, err := NewReader(bytes.NewReader(file))
	for rec := (Record{}); err == nil && rec.Large == nil; {
		rec, err = r.Next()
	}
	require.NoError(t, err)
	return r
}
