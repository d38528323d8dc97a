package web

import (
	"encoding/json"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/admin"
	"github.com/kvd-io/kvd/internal/app/health"
)

// twoNodes returns a snapshot in which both reachable nodes serve the namespaces train and secret.
func twoNodes() *snapshot {
	activity := &kvdv1.ActivityResponse{}
	for _, ns := range []string{"train", "secret"} {
		add := func(name, label, value string, values ...float32) {
			activity.Series = append(activity.Series,
				&kvdv1.Series{Name: name, Labels: map[string]string{"namespace": ns, label: value}, Values: values})
		}
		add("kvd_one_sided_read_bytes_total", "transport", "tcp", slices.Repeat([]float32{100}, 2*rateSamples)...)
		add("kvd_cache_read_bytes_total", "tier", "disk", 0, 10*rateSamples)
		add("kvd_clients", "fallback", "none", 3)
		add("kvd_clients", "fallback", "timeout", 1)
		activity.Clients = append(activity.Clients, &kvdv1.ClientActivity{
			Name: ns + "-reader", Namespace: ns, Transport: "tcp", FallbackReason: "timeout", BytesPerSecond: 5,
		})
	}
	return &snapshot{
		cluster:  admin.ClusterReport{Nodes: []admin.NodeReport{{Address: "secret:1"}, {}, {}}},
		health:   health.Report{Verdict: health.Degraded, Reasons: []health.Reason{{Text: "secret:3 is down"}}},
		activity: []*kvdv1.ActivityResponse{activity, activity, nil},
	}
}

func TestViewCombinesNodes(t *testing.T) {
	v := newView(twoNodes(), true, []*kvdv1.NamespaceInfo{{Name: "train"}})
	ns := v.Namespaces[0]
	require.Equal(t, map[flow]float64{flowOneSided: 200, flowDisk: 20}, ns.Rates)
	require.Equal(t, []float32{0, 20 * rateSamples}, ns.History[flowDisk])
	require.Equal(t, 4, ns.Clients)
	require.Equal(t, 1, ns.Fallbacks)
	require.Equal(t, []*clientView{{
		Name: "train-reader", Namespace: "train", Transports: []string{"tcp"}, Fallback: "timeout", ReadRate: 10,
	}}, v.Clients)
	require.Len(t, v.Nodes, 3)
}

func TestViewHidesWhatTokenCannotAccess(t *testing.T) {
	body, err := json.Marshal(newView(twoNodes(), false, []*kvdv1.NamespaceInfo{{Name: "train"}}))
	require.NoError(t, err)
	require.Contains(t, string(body), "train-reader")
	require.NotContains(t, string(body), "secret")
}

func TestDiagnose(t *testing.T) {
	type rates = map[flow]float64
	for want, ns := range map[string]namespaceView{
		"no_clients":     {},
		"idle":           {Clients: 1},
		"warming":        {Clients: 1, WarmDone: 1, WarmTotal: 2},
		"writing":        {Clients: 1, Rates: rates{flowWritten: 1}},
		"fed":            {Rates: rates{flowOneSided: 90, flowDisk: 9, flowOrigin: 1}},
		"origin_bound":   {Rates: rates{flowOneSided: 90, flowOrigin: 10}},
		"disk_bound":     {Rates: rates{flowOneSided: 25, flowDisk: 75}},
		"rpc_bound":      {Rates: rates{flowRPC: 1}},
		"origin_failing": {OriginErrors: 1, Clients: 1, Fallbacks: 1},
		"fallback":       {Rates: rates{flowOneSided: 1}, Clients: 2, Fallbacks: 1},
	} {
		v := &view{Health: health.Report{Verdict: health.Healthy}, Namespaces: []*namespaceView{&ns}}
		require.Equal(t, want, diagnose(v)[0].Code)
		v.Health.Verdict = health.Unavailable
		require.Equal(t, "cluster", diagnose(v)[0].Code)
	}
}

func TestDiagnoseRoundsRatesUp(t *testing.T) {
	for _, f := range []flow{flowOneSided, flowWritten} {
		require.Contains(t, diagnoseReads(&namespaceView{Rates: map[flow]float64{f: 0.4}}).Title, "at 1 B/s")
	}
}
