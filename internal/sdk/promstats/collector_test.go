package promstats

import (
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Each metric is exported under the expected name and labels.
func TestCollector(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		r := prometheus.NewPedanticRegistry()
		r.MustRegister(collector{func() kvd.Stats {
			return kvd.Stats{
				Gets: []kvd.GetCount{
					{Consistency: kvd.Linearizable, Transport: "shm", Count: 1},
					{Consistency: kvd.Stale, Transport: "shm", Count: 2}, {Consistency: kvd.Stale, Transport: "grpc", Count: 3},
				},
				Bytes:              map[string]uint64{"tcp": 50},
				Fallbacks:          map[string]uint64{"no_transport": 15},
				TransportFallbacks: []kvd.TransportFallback{{Transport: "verbs", Reason: "revoked", Count: 21}},
				Writes:             16, WriteRetries: 17, UnknownOutcomes: 18,
				Hits: 30, Misses: 31,
				Chunks: kvd.ChunkStats{Resident: 24, Memory: 25, Disk: 26, Peer: 40, Origin: 27},
				Peers: []kvd.PeerStats{
					{NodeID: 1, Address: "a:1", Transport: "shm", Reason: "any text", Connected: true},
					{NodeID: 2, Address: "b:2", Transport: "grpc"},
					{NodeID: 3, Address: "c:3"},
				},
			}
		}})
		families, err := r.Gather()
		require.NoError(t, err)
		require.Len(t, families, len(all))
		got := map[string]float64{}
		for _, f := range families {
			for _, m := range f.GetMetric() {
				name := strings.TrimPrefix(f.GetName(), "kvd_client_")
				for _, l := range m.GetLabel() {
					name += " " + l.GetValue()
				}
				got[name] = m.GetCounter().GetValue() + m.GetGauge().GetValue()
			}
		}
		require.Equal(t, map[string]float64{
			"gets_total linearizable shm": 1, "gets_total stale shm": 2, "gets_total stale grpc": 3,
			"fallbacks_total no_transport": 15, "transport_fallbacks_total revoked verbs": 21,
			"writes_total": 16, "write_retries_total": 17, "unknown_outcomes_total": 18,
			"read_bytes_total tcp": 50, "chunk_reads_total memory": 24 + 25, "chunk_reads_total disk": 26,
			"chunk_reads_total peer": 40, "chunk_reads_total origin": 27,
			"hits_total": 30, "misses_total": 31,
			"peer_connected 1": 1, "peer_connected 2": 0, "peer_connected 3": 0,
			"peer_transport a:1 1 shm": 1, "peer_transport b:2 2 grpc": 1,
		}, got)
	})
}
