package datadir

import (
	"errors"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func testIdentity() *Identity {
	return &Identity{NodeID: 1, Spec: &kvdv1.ClusterSpec{
		Format:      kvdv1.SpecFormat,
		ClusterId:   strings.Repeat("ab", 16),
		Shards:      2,
		Replication: 1,
		Nodes:       []*kvdv1.NodeRecord{{NodeId: 1, Incarnation: 11, Address: "a:1"}},
	}}
}

func TestIdentityRoundTrip(t *testing.T) {
	d := openTemp(t)
	got, err := d.LoadIdentity()
	require.NoError(t, err)
	require.Nil(t, got)
	joined := &Identity{Spec: testIdentity().Spec, NodeID: 2, Joined: math.MaxUint64, Opened: true}
	for incarnation, want := range map[uint64]*Identity{11: testIdentity(), math.MaxUint64: joined} {
		require.NoError(t, d.SaveIdentity(want))
		got, err := d.LoadIdentity()
		require.NoError(t, err)
		require.Equal(t, incarnation, got.Incarnation())
		require.True(t, proto.Equal(want.Spec, got.Spec))
		got.Spec = want.Spec
		require.Equal(t, want, got)
	}
}

func TestLoadIdentityRejectsBadFile(t *testing.T) {
	d := openTemp(t)
	require.NoError(t, d.SaveIdentity(testIdentity()))
	path := filepath.Join(d.Path(), IdentityFile)
	good, err := os.ReadFile(path)
	require.NoError(t, err)
	edit := func(from, to string) string { return strings.Replace(string(good), from, to, 1) }
	for name, tc := range map[string]struct {
		content, mentions string
		damaged           bool
	}{
		"garbage":        {content: "hello", mentions: path, damaged: true},
		"empty":          {content: "", mentions: path, damaged: true},
		"truncated":      {content: string(good[:len(good)/2]), mentions: path, damaged: true},
		"edited spec":    {content: edit(`"shards": 2`, `"shards": 3`), mentions: path, damaged: true},
		"edited flag":    {content: edit(`"opened": false`, `"opened": true`), mentions: path, damaged: true},
		"damaged format": {content: edit(`"format": `, `"format": 1`), mentions: path, damaged: true},
		"older format":   {content: `{"format": 2}`, mentions: "format 2", damaged: false},
		"newer format":   {content: `{"format": 99, "node_id": "one", "spec": []}`, mentions: "format 99", damaged: false},
	} {
		require.NoError(t, os.WriteFile(path, []byte(tc.content), 0o600))
		_, err := d.LoadIdentity()
		require.ErrorIs(t, err, ErrInvalid, name)
		require.Equal(t, tc.damaged, errors.Is(err, ErrDamaged), name)
		require.ErrorContains(t, err, tc.mentions, name)
	}
}

func TestLoadIdentityValidates(t *testing.T) {
	d := openTemp(t)
	for name, mutate := range map[string]func(*Identity){
		"newer spec":          func(id *Identity) { id.Spec.Format = kvdv1.SpecFormatIndexOne + 1 },
		"not in spec":         func(id *Identity) { id.NodeID = 5 },
		"initial node joined": func(id *Identity) { id.Joined = 5 },
		"no shards":           func(id *Identity) { id.Spec.Shards = 0 },
		"too many shards":     func(id *Identity) { id.Spec.Shards = 1 << 31 },
		"short cluster ID":    func(id *Identity) { id.Spec.ClusterId = "abc" },
		"too few nodes":       func(id *Identity) { id.Spec.Replication = 3 },
		"even replication":    func(id *Identity) { id.Spec.Replication = 2 },
		"even target":         func(id *Identity) { id.Spec.TargetReplication = 2 },
		"no incarnation":      func(id *Identity) { id.Spec.Nodes[0].Incarnation = 0 },
		"no nodes":            func(id *Identity) { id.Spec.Nodes = nil },
		"duplicate node":      func(id *Identity) { id.Spec.Nodes = slices.Repeat(id.Spec.Nodes, 2) },
	} {
		id := testIdentity()
		mutate(id)
		require.NoError(t, d.SaveIdentity(id))
		_, err := d.LoadIdentity()
		require.ErrorIs(t, err, ErrInvalid, name)
	}
}

func TestLoadIdentityRejectsOrphanedStore(t *testing.T) {
	for _, store := range []string{"log", "state"} {
		d := openTemp(t)
		require.NoError(t, os.Mkdir(filepath.Join(d.Path(), store), 0o700))
		_, err := d.LoadIdentity()
		require.ErrorIs(t, err, ErrInvalid)
		require.ErrorContains(t, err, IdentityFile)
	}
}
