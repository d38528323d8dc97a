package doctor

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/bench"
)

func benchReport(b Bench) Report {
	h, v := roce()
	r := Report{Host: h, RDMA: v, Bench: &b}
	r.evaluate(Requirements{})
	return r
}

func TestFailedBenchIsAProblem(t *testing.T) {
	for err, remedy := range map[error]string{
		bench.ErrWrongValue: "report it",
		bench.ErrUnsuitable: "namespace create",
		kvd.ErrDenied:       "namespace create",
		kvd.ErrUnavailable:  "cluster health",
	} {
		r := benchReport(Bench{err: err})
		require.False(t, r.Healthy, err)
		require.Contains(t, r.Findings[0].Remedy, remedy)
	}
}

func TestRowNamesWhatServedIt(t *testing.T) {
	for want, bytes := range map[string]map[string]uint64{
		"  verbs  ":             {"verbs": 1e6},
		"  99% verbs, 1% grpc":  {"verbs": 1e6, "grpc": 1},
		"  0% verbs, 100% grpc": {"grpc": 1e6},
	} {
		m := bench.Measurement{
			Workload: bench.Workload{Operation: bench.Get},
			Traffic:  bench.Traffic{Requested: "verbs", Bytes: bytes},
			NodeCPU:  &bench.CPUTime{PerValue: 50 * time.Nanosecond, UpperBound: true},
		}
		r := benchReport(Bench{Results: bench.Results{Measurements: []bench.Measurement{m}}})
		var out strings.Builder
		r.PrintBench(&out)
		require.Contains(t, out.String(), want)
		require.Contains(t, out.String(), "<50ns")
	}
}

func TestFallbackFailsRequiredRDMA(t *testing.T) {
	mostlyGRPC := bench.Traffic{Requested: "verbs", Bytes: map[string]uint64{"verbs": 1, "grpc": 99}}
	for _, results := range []bench.Results{
		{Measurements: []bench.Measurement{{Traffic: mostlyGRPC}}},
		{Verifications: []bench.Verification{{Traffic: mostlyGRPC}}},
	} {
		r := benchReport(Bench{Results: results})
		require.Equal(t, "no problems, 1 notice", r.Summary())
		r.evaluate(Requirements{RequireRDMA: true})
		require.False(t, r.Healthy)
	}
}

func TestUsableTransports(t *testing.T) {
	local := Node{SameHost: true, Paths: []Path{{Transport: "shm", Usable: true}, {Transport: "verbs"}}}
	remote := Node{Paths: []Path{{Transport: "shm"}, {Transport: "verbs", Usable: true}}}
	require.Equal(t, []string{"shm", "grpc"}, usableTransports([]Node{local}))
	require.Equal(t, []string{"verbs", "grpc"}, usableTransports([]Node{remote, local}))
}
