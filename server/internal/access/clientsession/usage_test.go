package clientsession

import (
	"fmt"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func openReporter(t *testing.T, m *Manager, name string, first *kvdv1.ClientUsage) *session {
	s, err := m.sessions.open(name, auth.Principal{Unrestricted: true}, &kvdv1.NamespaceInfo{Name: "train"}, "")
	require.NoError(t, err)
	m.recordUsage(s, first)
	return s
}

func TestClientRates(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		m := newTestManager(t)
		s := openReporter(t, m, "reader", nil)
		for range rateWindow / time.Second {
			<-time.After(time.Second)
			m.recordUsage(s, &kvdv1.ClientUsage{ReadBytes: []uint64{0, 60, 30}, RpcBytes: 10, LookupNs: 5e8})
		}
		require.EqualValues(t, 100, m.Clients()[0].GetBytesPerSecond())
		require.EqualValues(t, 0.5, m.Clients()[0].GetLookupSecondsPerSecond())
		<-time.After(2 * maxReportInterval)
		require.Zero(t, m.Clients()[0].GetBytesPerSecond())
	})
}

func TestReportedBytesKeepTheirTransport(t *testing.T) {
	m := newTestManager(t)
	m.cfg.Exporter.targets = []*target{newTarget("verbs", newFakeTarget())}
	byTier := []uint64{kvdv1.Tier_TIER_UNSPECIFIED: 1, kvdv1.Tier_TIER_DISK: 10, kvdv1.NumTiers: 1}
	report := &kvdv1.ClientUsage{Transport: "verbs", ReadBytes: byTier, RpcBytes: 20}
	openReporter(t, m, "reader", report)
	require.Equal(t, "grpc", m.Clients()[0].GetTransport())
	require.Zero(t, m.cfg.Traffic.DeletePartialMatch(map[string]string{"transport": "grpc"}))
	require.Equal(t, 1, m.cfg.Traffic.DeletePartialMatch(map[string]string{"transport": "verbs"}), "one tier is valid")
}

func TestRepeatedReportOfGetsCountsOnce(t *testing.T) {
	m := newTestManager(t)
	ns := &kvdv1.NamespaceInfo{Id: 1, Name: "features", Evict: true}
	s, err := m.sessions.open("reader", auth.Principal{Unrestricted: true}, ns, "")
	require.NoError(t, err)
	for _, hits := range []uint64{3, 3, 7, 5, 8} { // The report of 5 was overtaken.
		m.recordGets(s, &kvdv1.GetCounts{Hits: hits, Misses: 2})
	}
	usage := &kvdv1.NamespaceUsage{NamespaceId: ns.GetId()}
	m.cfg.Traffic.FillUsage(usage)
	require.EqualValues(t, 8, usage.GetHits())
	require.EqualValues(t, 2, usage.GetMisses())
}

func TestLargeJobDoesNotHideAnother(t *testing.T) {
	m := newTestManager(t)
	for pid := range maxListedClients {
		openReporter(t, m, fmt.Sprint("large@host:", pid), nil)
	}
	openReporter(t, m, "small@host:1", nil)
	require.Equal(t, "small@host:1", m.Clients()[1].GetName())
}

func TestClientsAreBounded(t *testing.T) {
	m := newTestManager(t)
	for i := range 2 * targetReportRate {
		openReporter(t, m, fmt.Sprint(i), nil)
	}
	require.Equal(t, 2*time.Second, m.reportInterval())
	long := strings.Repeat("€", 10*maxDetailBytes)
	s := openReporter(t, m, "last", &kvdv1.ClientUsage{Transport: long, Fallback: long, FallbackDetail: long})
	require.Equal(t, "other", s.mu.usage.fallback)

	listed := m.Clients()
	require.Len(t, listed, maxListedClients)
	require.Equal(t, "last", listed[0].GetName(), "a client that fell back is always listed")
	require.Equal(t, "other", listed[0].GetTransport())
	require.Less(t, len(listed[0].GetFallbackReason()), 2*maxDetailBytes)
	require.True(t, utf8.ValidString(listed[0].GetFallbackReason()))
}
