package filesystem

import (
	"testing"

	"github.com/hanwen/go-fuse/v2/fuse"
	"github.com/stretchr/testify/require"
)

func TestStalePageDoesNotUndoDirectWrite(t *testing.T) {
	s := replicated(t)
	m := s.mount()
	writer := m.startWriting("f", replacing, "........")
	mapped := m.mustOpen("f", updating)
	writeBack := func(page string, off uint64) {
		in := fuse.WriteIn{InHeader: mapped.header(), Fh: mapped.handle, Offset: off, WriteFlags: fuse.WRITE_CACHE}
		_, status := m.fs.Write(nil, &in, []byte(page))
		require.NoError(t, errorOf(status))
	}
	m.fs.dropRange = func(_ *inode, off, length int64) {
		require.Equal(t, span{3, 5}, span{off, off + length})
		writeBack("m...", 0)
		writeBack("...m", 4)
	}
	require.NoError(t, writer.writeAt("12", 3))
	require.Equal(t, "m..12..m", m.mustReadFile("f"))

	writeBack("mmmm", 0)
	require.NoError(t, writer.close())
	require.NoError(t, mapped.close())
	require.Equal(t, "mmmm2..m", s.get("f"))
}
