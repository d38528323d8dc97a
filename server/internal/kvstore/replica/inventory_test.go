package replica

import (
	"bytes"
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
)

func TestDecodeInventory(t *testing.T) {
	want := inventory{1: stateOpen, 2: stateRemoving, 70: stateCreating}
	for _, c := range []inventory{want, {}} {
		got, err := decodeInventory(inventoryFile, c.encode())
		require.NoError(t, err)
		require.Equal(t, c, got)
	}

	valid := want.encode()
	for bit := range 8 * len(valid) {
		b := bytes.Clone(valid)
		b[bit/8] ^= 1 << (bit % 8)
		// Changes to whitespace or to the case of a field name are harmless.
		if got, err := decodeInventory(inventoryFile, b); err == nil {
			require.Equal(t, want, got, "%q", b)
		}
	}

	invalid := [][]byte{
		[]byte(" \n"), []byte("null"), []byte("[]"), []byte("{}"), []byte(`{"replicas": {"1": "open"}, "sum": ""}`),
		slices.Concat(valid, valid), inventory{7: "unknown"}.encode(),
		inventory{0: stateOpen}.encode(), inventory{datadir.MaxShards + 1: stateOpen}.encode(),
	}
	for n := range len(bytes.TrimSpace(valid)) {
		invalid = append(invalid, valid[:n])
	}
	for _, b := range invalid {
		_, err := decodeInventory(inventoryFile, b)
		require.ErrorIs(t, err, datadir.ErrInvalid, "%q", b)
		require.ErrorContains(t, err, inventoryFile)
	}

	_, err := decodeInventory(inventoryFile, []byte(`{"format": 2, "replicas": [1]}`))
	require.ErrorIs(t, err, datadir.ErrInvalid)
	require.ErrorContains(t, err, "format 2", "the format must be checked before the contents")
}

// Open rejects an inventory that does not match the replicas on disk, without modifying either.
func TestOpenWithBadInventory(t *testing.T) {
	f := newFixture(t)
	require.NoError(t, f.create(2, 1, 1))
	path, valid := f.inventoryPath(), f.mu.inventory
	with := func(shard uint32, s state) []byte {
		c := maps.Clone(valid)
		c[shard] = s
		return c.encode()
	}
	require.NoError(t, f.fs.Remove(path))
	require.ErrorIs(t, f.restart(), datadir.ErrInvalid)
	for name, content := range map[string][]byte{
		"empty":            {},
		"truncated":        valid.encode()[:20],
		"unlisted replica": inventory{1: stateRemoving}.encode(),
		"missing replica":  with(4, stateOpen),
		"unknown shard":    with(testShards+1, stateRemoving),
	} {
		require.NoError(t, fsutil.WriteFile(f.fs, path, content))
		require.ErrorIs(t, f.restart(), datadir.ErrInvalid, name)
		got, err := fsutil.ReadFile(f.fs, path)
		require.NoError(t, err)
		require.Equal(t, string(content), string(got), name)
	}
	require.NoError(t, fsutil.WriteFile(f.fs, path, valid.encode()))
	require.NoError(t, f.restart())
	require.Len(t, f.All(), len(valid))
	require.NotZero(t, f.Get(1).AppliedIndex())
}
