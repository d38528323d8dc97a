package server

import (
	"bytes"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"
)

// signed is a list with a check sum that fits, whatever it holds.
func signed(t *testing.T, noted map[uint32]replicaState) []byte {
	b, err := encodeReplicas(noted)
	require.NoError(t, err)
	return b
}

// A list of replicas that is not whole is refused, wherever it was cut and whichever byte
// changed; where the sum fits, what it says has to be possible.
func TestDamagedListOfReplicas(t *testing.T) {
	good := map[uint32]replicaState{1: replicaOpen, 2: replicaLeaving, 70: replicaMaking}
	whole := signed(t, good)
	read := func(b []byte) (map[uint32]replicaState, error) { return decodeReplicas("/data/replicas.json", b) }
	got, err := read(whole)
	require.NoError(t, err)
	require.Equal(t, good, got)
	got, err = read(signed(t, map[uint32]replicaState{}))
	require.NoError(t, err)
	require.NotNil(t, got, "a list of none is a list")

	refused := func(b []byte, words string) {
		t.Helper()
		_, err := read(b)
		require.ErrorIs(t, err, ErrDataDir, "%q", b)
		require.ErrorContains(t, err, "/data/replicas.json is damaged ("+words)
		require.ErrorContains(t, err, "put it back as it was when the node stopped")
	}
	for n := range len(bytes.TrimSpace(whole)) {
		refused(whole[:n], "")
	}
	for i := range whole {
		for bit := range 8 {
			b := bytes.Clone(whole)
			b[i] ^= 1 << bit
			if got, err := read(b); err == nil {
				require.Equal(t, good, got, "byte %d, bit %d: %q", i, bit, b) // white space, or the case of a name
			}
		}
	}
	for text, words := range map[string]string{
		"": "it is empty", " \n": "it is empty", "null": "check sum", "[]": "json: cannot unmarshal array", "{}": `check sum ""`,
		`{"replicas": {"1": "open"}, "sum": ""}`: `check sum ""`,
		string(whole) + string(whole):            "invalid character",
	} {
		refused([]byte(text), words)
	}
	refused(bytes.Replace(whole, []byte(`"70": "making"`), []byte(`"71": "making"`), 1), "check sum")
	refused(signed(t, map[uint32]replicaState{0: replicaOpen}), "shard 0, want 1 to 4095")
	refused(signed(t, map[uint32]replicaState{4096: replicaOpen}), "shard 4096, want 1 to 4095")
	refused(signed(t, map[uint32]replicaState{7: "gone"}), `shard 7 is "gone", want making, open or leaving`)
}

// A node whose list of replicas is damaged, lost, or not that of its stores does not start,
// and loses nothing: with the list as it was it goes on.
func TestStartWithDamagedList(t *testing.T) {
	t.Parallel()
	const shards = 4
	c := startAlone(t, shards)
	by := c.grow(c.nodes[0].Address())
	require.NoError(t, c.start(by))
	var here []uint32
	within(t, time.Minute, "the joiner has replicas of its own", func() bool {
		here = nil
		for _, sh := range c.nodes[by].localShards() {
			if slices.Equal(c.replicasOf(sh.Number), []uint64{2}) {
				here = append(here, sh.Number)
			}
		}
		return len(here) == shards/2
	})
	_, err := c.put(c.keyOf(here[0], shards), "kept", nil)
	require.NoError(t, err)
	c.stopNode(by)
	path := filepath.Join(c.cfgs[by].DataDir, replicasFile)
	whole, err := os.ReadFile(path)
	require.NoError(t, err)
	noted, err := decodeReplicas(path, whole)
	require.NoError(t, err)
	change := func(f func(map[uint32]replicaState)) []byte {
		m := maps.Clone(noted)
		f(m)
		return signed(t, m)
	}
	for name, x := range map[string]struct {
		content []byte // nil: no file
		says    string
	}{
		"lost":               {nil, "and there is no replicas.json, without which the node has what the cluster began with: the file was lost"},
		"empty":              {[]byte{}, "is damaged (it is empty)"},
		"cut":                {whole[:len(whole)/2], "is damaged (unexpected end of JSON input)"},
		"edited":             {bytes.Replace(whole, []byte("open"), []byte("away"), 1), "is damaged (check sum"},
		"one left out":       {change(func(m map[uint32]replicaState) { delete(m, here[0]) }), "and replicas.json does not list them"},
		"one too many":       {change(func(m map[uint32]replicaState) { m[lastOf(here, shards)] = replicaOpen }), "has lost the state store"},
		"a shard unheard of": {change(func(m map[uint32]replicaState) { m[shards+1] = replicaLeaving }), "lists shard 5, and the cluster has 4"},
	} {
		if x.content == nil {
			require.NoError(t, os.Remove(path))
		} else {
			require.NoError(t, os.WriteFile(path, x.content, 0o600))
		}
		err := c.start(by)
		require.ErrorIs(t, err, ErrDataDir, name)
		require.ErrorContains(t, err, x.says, name)
		if x.content != nil {
			now, err := os.ReadFile(path)
			require.NoError(t, err)
			require.Equal(t, string(x.content), string(now), "%s: nothing was changed", name)
		}
	}
	require.NoError(t, os.WriteFile(path, whole, 0o600))
	require.NoError(t, c.start(by))
	eventually(t, "what it had is read", func() bool {
		g, err := c.get(c.keyOf(here[0], shards))
		return err == nil && string(g.GetValue()) == "kept"
	})
}

// lastOf the shards is one that is not here.
func lastOf(here []uint32, shards uint32) uint32 {
	for number := shards; number > 0; number-- {
		if !slices.Contains(here, number) {
			return number
		}
	}
	panic("a test has all shards here") // bug: the test waits for half of them
}

// Leader changes of many shards are summarized in a few log lines.
func TestLeadersInALine(t *testing.T) {
	t.Parallel()
	const shards = 64
	out := &syncBuffer{}
	startCluster(t, 1, shards, func(c *Config) { c.Logger = slog.New(slog.NewTextHandler(out, nil)) })
	eventually(t, "all shards have a leader", func() bool {
		return strings.Contains(out.String(), fmt.Sprintf("leads=%d \"without leader\"=0 shards=%d", shards, shards))
	})
	require.Less(t, strings.Count(out.String(), "leads="), shards/4)
}

// A list of replicas of a newer version is refused by its number, whatever it looks like.
func TestNewerReplicas(t *testing.T) {
	d := fsList{vfs.Default, t.TempDir()}
	require.NoError(t, d.saveReplicas(map[uint32]replicaState{1: replicaOpen}))
	_, err := d.loadReplicas()
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(d.dir, replicasFile), []byte(`{"format": 2, "replicas": [1]}`), 0o600))
	_, err = d.loadReplicas()
	require.ErrorIs(t, err, ErrDataDir)
	require.ErrorContains(t, err, "replicas.json has format 2")
}
