package clientsession

import (
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestLoaderTable(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		var table loaderTable
		report := &kvdv1.LoaderUsage{Job: "j", Rank: 3, ElapsedNs: 7e9, WaitNs: 1e9, TransformNs: 2e9, BlockedNs: 1e9}
		table.record("train", []*kvdv1.LoaderUsage{report, report})
		registry := prometheus.NewPedanticRegistry()
		registry.MustRegister(&table)
		exported := func() string {
			response := httptest.NewRecorder()
			promhttp.HandlerFor(registry, promhttp.HandlerOpts{}).ServeHTTP(response, httptest.NewRequest("GET", "/", nil))
			return response.Body.String()
		}
		require.Contains(t, exported(), `phase="wait",rank="3",training_job="j"} 2`)
		require.Contains(t, exported(), `phase="transform",rank="3",training_job="j"} 4`)
		require.Contains(t, exported(), `phase="other",rank="3",training_job="j"} 8`)
		require.Contains(t, exported(), `{namespace="train",rank="3",training_job="j"} 1`)
		require.NotContains(t, exported(), "kvd_loader_loop_seconds_total")

		table.record("train", []*kvdv1.LoaderUsage{{Job: "j", Rank: 3, LoopElapsedNs: 12e9, LoopWaitNs: 5e9}})
		require.Contains(t, exported(), `phase="wait",rank="3",training_job="j"} 5`)
		require.Contains(t, exported(), `phase="other",rank="3",training_job="j"} 7`)

		table.record("train", []*kvdv1.LoaderUsage{report})
		<-time.After(2 * blockedLifetime)
		require.Contains(t, exported(), `{namespace="train",rank="3",training_job="j"} 0`)
		<-time.After(loaderLifetime)
		require.Empty(t, exported())
	})
}

func TestLoaderTableIsBounded(t *testing.T) {
	var table loaderTable
	name := strings.Repeat("€", maxJobNameBytes)
	for rank := range uint32(2 * maxLoaders) {
		table.record("noisy", []*kvdv1.LoaderUsage{{Job: name, Rank: rank}})
	}
	table.record("other", []*kvdv1.LoaderUsage{{}})
	require.Len(t, table.byNamespace["noisy"], maxLoaders)
	require.Len(t, table.byNamespace["other"], 1)
	require.Contains(t, table.byNamespace["noisy"], loaderID{job: strings.Repeat("€", maxJobNameBytes/3)})
}
