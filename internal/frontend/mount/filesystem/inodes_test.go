package filesystem

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestEachVersionHasItsOwnInode(t *testing.T) {
	table := newInodeTable("")
	l := dentry{table.get(rootID), "f"}
	first := table.observe(l, &attr{tag: 1}, table.currentSeq())
	require.Same(t, first, table.observe(l, &attr{tag: 1}, table.currentSeq()))
	second := table.observe(l, &attr{tag: 3}, table.currentSeq())
	require.NotEqual(t, first.id, second.id)
	require.NotEqual(t, first.number, second.number)

	table.forget(first.id, 2)
	require.Same(t, second, table.at(l))
	table.forget(second.id, 1)
	require.Equal(t, 1, table.len())
	require.Equal(t, second.number, table.observe(l, &attr{tag: 3}, table.currentSeq()).number)
}

func TestSlowLookupDoesNotUndoLocalChange(t *testing.T) {
	table := newInodeTable("prefix/")
	dirLink := dentry{table.get(rootID), "d"}
	dir := table.observe(dirLink, &attr{isDir: true}, table.currentSeq())
	l := dentry{dir, "f"}
	n := table.create(l, false)
	table.markDirty(n, 1)
	require.Equal(t, "prefix/d/f", table.key(n))

	started := table.currentSeq()
	require.Same(t, n, table.observe(l, nil, started), "the file is not committed yet")
	require.Same(t, dir, table.observe(dirLink, nil, started), "the directory holds that file")
	table.markCommitted(n, 5)
	require.Same(t, n, table.observe(l, nil, started), "the response predates the commit")
	require.Nil(t, table.observe(l, nil, table.currentSeq()))
}
