package gossip

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func fullMeta() Meta {
	return Meta{
		NodeID:      1 << 63,
		Incarnation: 1<<64 - 1,
		BootSeq:     1<<64 - 1,
		Address:     "kvd-12.kvd.some-namespace.svc.cluster.local:7400",
		Leaving:     true,
	}
}

func TestMetaRoundTrip(t *testing.T) {
	for _, m := range []Meta{{NodeID: 1, Incarnation: 2, BootSeq: 3}, fullMeta()} {
		b, err := m.encode()
		require.NoError(t, err)
		require.LessOrEqual(t, len(b), maxMeta)
		got, err := decodeMeta(b)
		require.NoError(t, err)
		require.Equal(t, m, got)
	}
}

// Unknown fields are ignored, but an unknown format is rejected.
func TestMetaForwardCompatibility(t *testing.T) {
	b, err := fullMeta().encode()
	require.NoError(t, err)
	later := append(b, 0xfa, 0x07, 3, 'n', 'e', 'w') // append a field with the unknown number 127
	got, err := decodeMeta(later)
	require.NoError(t, err)
	require.Equal(t, fullMeta(), got)

	b, err = proto.Marshal(&kvdv1.GossipMeta{Format: 2, NodeId: 1, Incarnation: 1, BootSeq: 1})
	require.NoError(t, err)
	_, err = decodeMeta(b)
	require.ErrorContains(t, err, "format 2")
}

func TestMetaRefused(t *testing.T) {
	enc := func(p *kvdv1.GossipMeta) []byte {
		b, err := proto.Marshal(p)
		require.NoError(t, err)
		return b
	}
	for name, test := range map[string]struct {
		b    []byte
		want string
	}{
		"empty":                   {nil, "format 0"},
		"garbage":                 {[]byte{0xff}, "decode"},
		"no id":                   {enc(&kvdv1.GossipMeta{Format: 1, Incarnation: 1, BootSeq: 1}), "nonzero"},
		"no boot sequence number": {enc(&kvdv1.GossipMeta{Format: 1, NodeId: 1, Incarnation: 1}), "nonzero"},
		"no port": {enc(&kvdv1.GossipMeta{Format: 1, NodeId: 1, Incarnation: 1, BootSeq: 1, Address: "host"}),
			"want HOST:PORT"},
		"too large":  {make([]byte, maxMeta+1), "513 bytes"},
		"wrong type": {[]byte{0x0a, 0x01, 'x'}, "format 0"}, // the format field encoded as a string
	} {
		t.Run(name, func(t *testing.T) {
			_, err := decodeMeta(test.b)
			require.ErrorContains(t, err, test.want)
		})
	}
}

func FuzzDecodeMeta(f *testing.F) {
	for _, m := range []Meta{{NodeID: 1, Incarnation: 2, BootSeq: 3}, fullMeta()} {
		b, err := m.encode()
		require.NoError(f, err)
		f.Add(b)
		f.Add(b[:len(b)-1])
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		m, err := decodeMeta(b)
		if err != nil {
			return
		}
		require.NotZero(t, m.NodeID)
		require.NotZero(t, m.BootSeq)
		again, err := m.encode()
		if err != nil { // encode has a slightly lower size limit than decodeMeta
			require.Greater(t, len(b), maxMeta-64)
			return
		}
		same, err := decodeMeta(again)
		require.NoError(t, err)
		require.Equal(t, m, same)
	})
}

func TestKey(t *testing.T) {
	raw := make([]byte, 32)
	for i := range raw {
		raw[i] = byte(i)
	}
	a, b := DeriveKey(raw, clusterA), DeriveKey(raw, clusterB)
	require.NotEqual(t, a, b, "clusters with the same secret must get different keys")
	require.NotEqual(t, a, DeriveKey(raw[1:], clusterA))
	require.Equal(t, a, DeriveKey(raw, clusterA))
}

func TestValidate(t *testing.T) {
	require.NoError(t, config(1).Validate())
	for _, test := range []struct {
		edit func(*Config)
		want string
	}{
		{func(c *Config) { c.ClusterID = "" }, "cluster ID"},
		{func(c *Config) { c.ClusterID = strings.Repeat("x", 256) }, "cluster ID"},
		{func(c *Config) { c.NodeID = 0 }, "nonzero"},
		{func(c *Config) { c.BootSeq = 0 }, "nonzero"},
		{func(c *Config) { c.Key = Key{} }, "key"},
		{func(c *Config) { c.ListenAddr = "localhost:1" }, "listen address"},
		{func(c *Config) { c.ListenAddr = "0.0.0.0:7946" }, "advertise address"},
		{func(c *Config) { c.AdvertiseAddr = "0.0.0.0:7946" }, "advertise address"},
		{func(c *Config) { c.AdvertiseAddr = "10.0.0.1:0" }, "advertise address"},
		{func(c *Config) { c.Timing.ProbeTimeout = c.Timing.ProbeInterval + 1 }, "probe timeout"},
		{func(c *Config) { c.Timing.RejoinInterval = 0 }, "timing"},
		{func(c *Config) { c.Meta.Address = strings.Repeat("h", 500) }, "metadata"},
	} {
		c := config(1)
		test.edit(&c)
		err := c.Validate()
		require.ErrorIs(t, err, ErrConfig)
		require.ErrorContains(t, err, test.want)
	}
}
