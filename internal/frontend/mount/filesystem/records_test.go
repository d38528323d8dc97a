package filesystem

import (
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// describe returns what a program could learn from an inode.
func describe(t *inodeTable, n *inode) []any {
	return []any{t.key(n), n.number, n.attr, n.lookups, n.unlinked, n.hasMarker, t.at(n.dentry) == n}
}

func TestInodesSurviveRestarts(t *testing.T) {
	file, err := os.Create(filepath.Join(t.TempDir(), "state"))
	require.NoError(t, err)
	defer func() { _ = file.Close() }()
	const offset = 64 << 10
	require.NoError(t, file.Truncate(offset+MinRecordBytes))
	var baseID uint64
	restart := func() (*inodeTable, []*inode) {
		baseID += 1 << 40
		records, err := openRecords(file, offset)
		require.NoError(t, err)
		table := newInodeTable("prefix/")
		return table, table.restore(records, baseID)
	}
	rng := rand.New(rand.NewPCG(1, 2))
	table, _ := restart()
	var newest uint64
	for range 5 {
		dirs := []*inode{table.get(rootID)}
		someLink := func() dentry {
			name := strings.Repeat(string(rune('a'+rng.IntN(26))), 1+rng.IntN(maxName))
			return dentry{dirs[rng.IntN(len(dirs))], name}
		}
		for range 5 {
			dirs = append(dirs, table.observe(dentry{dirs[rng.IntN(len(dirs))], "D"}, &attr{isDir: true}, table.currentSeq()))
		}
		for range 4000 {
			found := attr{isSymlink: rng.IntN(9) == 0, tag: 1 + rng.Uint64N(2), size: rng.Int64(), modTime: rng.Int64()}
			n := table.observe(someLink(), &found, table.currentSeq())
			switch rng.IntN(10) {
			case 0:
				table.forget(n.id, 1)
			case 1:
				table.unlink(n.dentry)
			case 2:
				table.move(n, someLink())
			case 3:
				table.markDirty(n, 1)
				table.markCommitted(n, 7)
			case 4:
				table.observe(n.dentry, nil, table.currentSeq())
			}
		}
		unfinished := table.create(dentry{dirs[0], "Unfinished"}, false)
		table.markDirty(unfinished, 1)
		require.Greater(t, unfinished.id, newest, "an ID was reused")
		newest = unfinished.id

		next, lost := restart()
		require.Equal(t, []*inode{next.get(unfinished.id)}, lost)
		require.Nil(t, next.at(lost[0].dentry))
		require.Equal(t, slices.Sorted(maps.Keys(table.byID)), slices.Sorted(maps.Keys(next.byID)))
		for id, n := range table.byID {
			if !n.isDir && n != unfinished {
				require.Equal(t, describe(table, n), describe(next, next.get(id)))
			}
		}
		table = next
	}
	require.Greater(t, len(table.records.mem), MinRecordBytes, "the store has never grown")
}
