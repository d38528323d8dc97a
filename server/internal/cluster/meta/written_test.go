package meta

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/dirset"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestWrittenDirsAreNeverForgotten(t *testing.T) {
	r := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	randomDir := func() string {
		dir := "s3://b/"
		for range 1 + r.IntN(3) {
			dir += fmt.Sprint(r.IntN(6), "/")
		}
		return dir
	}
	const entries = 60
	for _, limit := range []uint32{1, 8, entries} {
		f := newFixture(t)
		var added []string
		for range entries {
			entry := randomDir()
			if r.IntN(10) == 0 {
				entry = dirset.TreeOf(entry)
			}
			added = append(added, entry)
			b := f.Store.NewBatch()
			require.NoError(t, remember(b, []string{entry}, limit))
			require.NoError(t, b.Commit())

			stored, err := readRecords(f.scan, auxWritten, func(key, _ []byte) (string, error) { return string(key), nil })
			require.NoError(t, err)
			counts, err := readRecords(f.scan, auxWrittenN, decodeUint32)
			require.NoError(t, err)
			require.Equal(t, []uint32{uint32(len(stored))}, counts)
			require.LessOrEqual(t, counts[0], limit)
		}
		for range 200 {
			dir := randomDir()
			want := slices.ContainsFunc(added, func(entry string) bool {
				tree, isTree := strings.CutSuffix(entry, "*")
				return strings.HasPrefix(entry, dir) || (isTree && strings.HasPrefix(dir, tree))
			})
			found, err := overlapsRemembered(f.Store, dir)
			require.NoError(t, err)
			if want || limit == entries { // A full record may contain more than was added.
				require.Equal(t, want, found, "%s, with limit %d", dir, limit)
			}
		}
	}
}

func (f *fixture) scan(kind byte, visit func(key, value []byte) (bool, error)) error {
	return f.Store.ScanAux(kind, nil, nil, visit)
}
