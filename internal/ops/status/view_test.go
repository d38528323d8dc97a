package status

import (
	"encoding/json"
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

// twoNodes returns a snapshot in which both reachable nodes serve the namespaces train and secret.
func twoNodes() *Snapshot {
	activity := &kvdv1.ActivityResponse{}
	for _, ns := range []string{"train", "secret"} {
		add := func(name, label, value string, values ...float32) {
			labels := map[string]string{"namespace": ns, "transport": "tcp", label: value}
			activity.Series = append(activity.Series, &kvdv1.Series{Name: name, Labels: labels, Values: values})
		}
		add("kvd_read_bytes_total", "tier", "memory", slices.Repeat([]float32{100}, 2*rateSamples)...)
		add("kvd_read_bytes_total", "tier", "disk", 0, 10*rateSamples)
		add("kvd_clients", "fallback", "none", 3)
		add("kvd_clients", "fallback", "timeout", 1)
		activity.Clients = append(activity.Clients, &kvdv1.ClientActivity{
			Name:           ns + "-reader",
			Namespace:      ns,
			Transport:      "tcp",
			FallbackReason: "timeout",
			BytesPerSecond: 5,
		})
	}
	return &Snapshot{
		Cluster:  admin.ClusterReport{Nodes: []admin.NodeReport{{Address: "secret:1"}, {}, {}}},
		health:   health.Report{Verdict: health.Degraded, Reasons: []health.Reason{{Text: "secret:3 is down"}}},
		activity: []*kvdv1.ActivityResponse{activity, activity, nil},
	}
}

func TestViewCombinesNodes(t *testing.T) {
	v := NewView(twoNodes(), true, []*kvdv1.NamespaceInfo{{Name: "train"}})
	ns := v.Namespaces[0]
	require.Equal(t, map[flow]float64{flowTCP: 200, flowDisk: 20}, ns.Rates)
	require.Equal(t, []float32{0, 20 * rateSamples}, ns.History[flowDisk])
	require.Equal(t, 4, ns.Clients)
	require.Equal(t, 1, ns.Fallbacks)
	require.Equal(t, []*clientView{{
		Name:       "train-reader",
		Namespace:  "train",
		Transports: []string{"tcp"},
		Fallback:   "timeout",
		ReadRate:   10,
	}}, v.Clients)
	require.Len(t, v.Nodes, 3)
}

func TestViewHidesWhatTokenCannotAccess(t *testing.T) {
	body, err := json.Marshal(NewView(twoNodes(), false, []*kvdv1.NamespaceInfo{{Name: "train"}}))
	require.NoError(t, err)
	require.Contains(t, string(body), "train-reader")
	require.NotContains(t, string(body), "secret")
}

func TestViewSaysWhyWritersWait(t *testing.T) {
	s := twoNodes()
	denied := &kvdv1.ItemError{Message: "access denied"}
	s.Cluster.Nodes[1].Backlogs = []*kvdv1.Backlog{
		{Namespace: "secret", WritersWaiting: true},
		{Namespace: "train", Changes: 1, WritersWaiting: true, Blocked: true, Error: denied},
	}
	v := NewView(s, false, []*kvdv1.NamespaceInfo{{Name: "train"}})
	require.Equal(t, "Writers of namespace train are waiting, because uploads are blocked", v.Findings[0].Title)
	require.Contains(t, v.Findings[0].Details[1], "access denied")
	require.Equal(t, "cluster", v.Findings[1].Code)
}

// rankActivity returns a node's series for one rank of the job resnet. The rates are in seconds per second.
func rankActivity(namespace, rank string, workers, loop map[string]float32) *kvdv1.ActivityResponse {
	activity := &kvdv1.ActivityResponse{}
	add := func(name string, phases map[string]float32) {
		for phase, rate := range phases {
			activity.Series = append(activity.Series, &kvdv1.Series{
				Name: name, Values: slices.Repeat([]float32{rate}, rateSamples),
				Labels: map[string]string{"namespace": namespace, "training_job": "resnet", "rank": rank, "phase": phase},
			})
		}
	}
	add("kvd_loader_seconds_total", workers)
	add("kvd_loader_loop_seconds_total", loop)
	return activity
}

func TestViewJudgesJobByRankThatWaitsMost(t *testing.T) {
	type phases = map[string]float32
	s := twoNodes()
	s.health = health.Report{Verdict: health.Healthy}
	s.activity = []*kvdv1.ActivityResponse{
		rankActivity("train", "0", phases{"wait": 4}, phases{"other": 1}),
		rankActivity("train", "1", phases{"transform": 3, "wait": 1}, phases{"wait": 0.5, "other": 0.5}),
		rankActivity("secret", "2", phases{"wait": 4}, phases{"wait": 1}),
	}
	train := []*kvdv1.NamespaceInfo{{Name: "train"}}
	v := NewView(s, false, train)
	require.Len(t, v.Ranks, 2)
	require.Equal(t, 1, v.Ranks[0].Rank)
	require.Equal(t, "transform_bound", v.Findings[0].Code)
	require.Equal(t, []string{
		"The training loop of rank 1 waits for batches 50% of the time.",
		"The loader of rank 1 spends 25% of its time waiting for kvd and 75% in the transform.",
	}, v.Findings[0].Details[:2])

	s.activity[1] = rankActivity("train", "1", phases{"transform": 1}, nil)
	require.Equal(t, "unmeasured", NewView(s, false, train).Findings[0].Code, "rank 1 may be delaying rank 0")
}

func TestIdleNamespacesDoNotCrowdOutJobs(t *testing.T) {
	s := twoNodes()
	s.health = health.Report{Verdict: health.Healthy}
	s.activity = []*kvdv1.ActivityResponse{rankActivity("train", "0", map[string]float32{"wait": 1}, nil), {}, {}}
	namespaces := []*kvdv1.NamespaceInfo{{Name: "train"}}
	for _, name := range []string{"a", "b", "c"} {
		namespaces = append(namespaces, &kvdv1.NamespaceInfo{Name: name})
		s.activity[1].Series = append(s.activity[1].Series, &kvdv1.Series{
			Name: "kvd_clients", Values: []float32{5}, Labels: map[string]string{"namespace": name, "fallback": "timeout"},
		})
	}
	v := NewView(s, false, namespaces)
	require.Len(t, v.Findings, 1)
	require.Contains(t, v.Findings[0].Title, "Job resnet")
	require.Equal(t, "train", v.Namespaces[0].Name)

	v = NewView(s, false, namespaces[1:])
	require.Equal(t, []Finding{describeIdle(15)}, v.Findings)
}

func TestDiagnose(t *testing.T) {
	type rates = map[flow]float64
	job := func(r rankView) []*jobView { return []*jobView{{ranks: []*rankView{&r}, samples: 1}} }
	loop := func(wait float64, workers rankView) []*jobView {
		workers.LoopMeasured = true
		workers.LoopWait = wait
		return job(workers)
	}
	waiting := loop(0.3, rankView{Wait: 0.7, Transform: 0.2})
	for want, ns := range map[string]namespaceView{
		"idle":            {Clients: 1},
		"warming":         {Clients: 1, WarmDone: 1, WarmTotal: 2},
		"writing":         {Clients: 1, Rates: rates{flowWritten: 1}},
		"reading":         {Rates: rates{flowOrigin: 1}},
		"unmeasured":      {Rates: rates{flowOrigin: 1}, jobs: job(rankView{Job: "mount h:/d", Wait: 0.01})},
		"fed":             {Rates: rates{flowOrigin: 1}, jobs: loop(0.01, rankView{Transform: 0.9, Blocked: 4})},
		"loader_bound":    {Rates: rates{flowOrigin: 1}, jobs: loop(0.9, rankView{Wait: 0.1, Transform: 0.1})},
		"transform_bound": {Rates: rates{flowOrigin: 1}, jobs: loop(0.2, rankView{Wait: 0.01, Transform: 0.18})},
		"origin_bound":    {Rates: rates{flowOneSided: 90, flowOrigin: 10}, jobs: waiting},
		"disk_bound":      {Rates: rates{flowOneSided: 25, flowDisk: 75}, jobs: waiting},
		"peer_bound":      {Rates: rates{flowPeer: 1}, jobs: waiting},
		"rpc_bound":       {Rates: rates{flowRPC: 1}, jobs: waiting},
		"kvd_bound":       {Rates: rates{flowOneSided: 90, flowDisk: 9, flowOrigin: 1}, jobs: waiting},
		"blocked":         {jobs: job(rankView{Wait: 0.1, Blocked: 4})},
		"origin_blocked":  {Clients: 1, originBlocked: 4},
		"origin_failing":  {OriginErrors: 1, Clients: 1, Fallbacks: 1},
		"writers_waiting": {Rates: rates{flowRPC: 7}, OriginErrors: 1, backlog: &kvdv1.Backlog{WritersWaiting: true}},
		"upload_blocked":  {Rates: rates{flowWritten: 1}, backlog: &kvdv1.Backlog{Blocked: true}},
		"possible_loss":   {backlog: &kvdv1.Backlog{Loss: &kvdv1.ItemError{}}},
		"fallback":        {Rates: rates{flowOneSided: 1}, Clients: 2, Fallbacks: 1},
	} {
		v := &View{Health: health.Report{Verdict: health.Healthy}, Namespaces: []*namespaceView{&ns}}
		require.Equal(t, want, diagnose(v)[0].Code)
		v.Health.Verdict = health.Unavailable
		require.Equal(t, "cluster", diagnose(v)[0].Code)
	}
}

func TestJobWithoutSamplesIsNotFed(t *testing.T) {
	s := twoNodes()
	s.health = health.Report{Verdict: health.Healthy}
	busy := map[string]float32{"other": 1}
	s.activity = []*kvdv1.ActivityResponse{rankActivity("train", "0", busy, busy), {}, {}}
	found := NewView(s, false, []*kvdv1.NamespaceInfo{{Name: "train"}}).Findings
	require.Len(t, found, 1)
	require.Equal(t, "no_samples", found[0].Code)
	require.Equal(t, health.Info, found[0].Level)
}

func TestViewOfNamespaceThatEvicts(t *testing.T) {
	const quota = 1 << 20
	for name, tt := range map[string]struct {
		hits, misses, evictions, evictedMisses, stored float32
		title                                          string
	}{
		"first epoch": {misses: 100, title: "Namespace a has a hit rate of 0%"},
		"evicted keys are not needed": {
			hits:      11,
			misses:    89,
			evictions: 89,
			stored:    quota,
			title:     "Namespace a has a hit rate of 11%",
		},
		"evicted keys are requested again": {
			hits:          11,
			misses:        89,
			evictions:     89,
			evictedMisses: 80,
			stored:        quota,
			title:         "The storage quota of namespace a is too small",
		},
		"few evicted keys are requested again": {
			hits:          99,
			misses:        1,
			evictions:     1,
			evictedMisses: 1,
			stored:        quota,
			title:         "Namespace a has a hit rate of 99%",
		},
		"the quota was raised": {
			hits:          11,
			misses:        89,
			evictedMisses: 80,
			stored:        quota / 2,
			title:         "Namespace a has a hit rate of 11%",
		},
		"the nodes are full": {
			hits:          11,
			misses:        89,
			evictions:     89,
			evictedMisses: 80,
			stored:        quota / 2,
			title:         "The nodes have too little room for namespace a",
		},
	} {
		t.Run(name, func(t *testing.T) {
			labels := map[string]string{"namespace": "a", "tier": "memory"}
			series := []*kvdv1.Series{{Name: "kvd_namespace_stored_bytes", Labels: labels, Values: []float32{tt.stored}}}
			for metric, rate := range map[string]float32{
				"kvd_read_bytes_total":               tt.hits,
				"kvd_namespace_hits_total":           tt.hits,
				"kvd_namespace_misses_total":         tt.misses,
				"kvd_namespace_evictions_total":      tt.evictions,
				"kvd_namespace_evicted_misses_total": tt.evictedMisses,
			} {
				values := slices.Repeat([]float32{rate}, rateSamples)
				series = append(series, &kvdv1.Series{Name: metric, Labels: labels, Values: values})
			}
			s := twoNodes()
			s.health = health.Report{Verdict: health.Healthy}
			s.activity = []*kvdv1.ActivityResponse{{Series: series}, {}, {}}
			v := NewView(s, false, []*kvdv1.NamespaceInfo{{Name: "a", Evict: true, StorageQuotaBytes: quota}})
			require.Equal(t, tt.title, v.Findings[0].Title)
			require.NotContains(t, fmt.Sprint(v.Findings), "memory")
		})
	}
}

func TestDiagnoseBlamesNoNegligibleCause(t *testing.T) {
	rank := &rankView{LoopMeasured: true, LoopWait: 0.08, Wait: 0.02, Transform: 0.025}
	found := diagnoseJob(&namespaceView{}, &jobView{ranks: []*rankView{rank}})
	require.Equal(t, "loader_bound", found.Code)
}

func TestDiagnoseTellsSlowOriginFromBlockedOne(t *testing.T) {
	waiting := &rankView{LoopMeasured: true, LoopWait: 0.8, Wait: 0.8}
	ns := &namespaceView{
		Rates:         map[flow]float64{flowOneSided: 1, flowOrigin: 1},
		originBlocked: 2 * blockedOrigin,
		jobs:          []*jobView{{ranks: []*rankView{waiting}}},
	}
	require.Equal(t, "origin_bound", diagnoseReads(ns)[0].Code)
	ns.Rates[flowOrigin] = 0
	require.Equal(t, "origin_blocked", diagnoseReads(ns)[0].Code)
}

func TestDiagnoseRoundsRatesUp(t *testing.T) {
	ns := &namespaceView{Rates: map[flow]float64{flowOneSided: 0.4, flowWritten: 0.4}}
	require.Contains(t, describeReads(ns)[0].Title, "at 1 B/s")
	require.Contains(t, describeWrites(ns)[0].Title, "at 1 B/s")
}

func TestWriterGetsNoAdviceForReaders(t *testing.T) {
	mount := []*jobView{{ranks: []*rankView{{Job: "mount h:/d", Wait: 0.9}}}}
	for _, jobs := range [][]*jobView{nil, mount} {
		ns := &namespaceView{Rates: map[flow]float64{flowOneSided: 1, flowWritten: 1 << 20}, jobs: jobs}
		found := diagnose(&View{Health: health.Report{Verdict: health.Healthy}, Namespaces: []*namespaceView{ns}})
		require.Contains(t, fmt.Sprint(found), "written at 1.0 MiB/s")
		require.NotContains(t, fmt.Sprint(found), "workers")
	}
}

func TestViewCountsClientsOfDifferentNodes(t *testing.T) {
	s := twoNodes()
	for i := range s.activity {
		s.activity[i] = &kvdv1.ActivityResponse{Clients: []*kvdv1.ClientActivity{{Name: fmt.Sprint(i), Namespace: "train"}}}
	}
	require.Equal(t, 3, NewView(s, true, []*kvdv1.NamespaceInfo{{Name: "train"}}).Namespaces[0].Clients)
}

func TestViewSuggestsRevisionToLiveReader(t *testing.T) {
	suggests := func(lookupsPerNode float64, traffic ...*kvdv1.Series) bool {
		s := twoNodes()
		for _, c := range s.activity[0].Clients {
			c.LookupSecondsPerSecond = lookupsPerNode
		}
		s.activity[0].Series = append(s.activity[0].Series, traffic...)
		v := NewView(s, false, []*kvdv1.NamespaceInfo{{Name: "train", Origin: "s3://bucket/"}})
		return slices.ContainsFunc(v.Findings, func(f Finding) bool { return f.Code == "lookup_bound" })
	}
	require.True(t, suggests(0.4))
	require.False(t, suggests(0.1))
	for _, name := range []string{"kvd_read_bytes_total", "kvd_put_bytes_total"} {
		labels := map[string]string{"namespace": "train", "tier": "origin"}
		require.False(t, suggests(0.4, &kvdv1.Series{Name: name, Labels: labels, Values: []float32{1e6}}), name)
	}
}
