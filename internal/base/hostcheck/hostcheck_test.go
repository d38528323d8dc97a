package hostcheck

import (
	"context"
	"errors"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	_ "github.com/kvd-io/kvd/test/framework/testenv"
)

func TestCheck(t *testing.T) {
	hostname, err := os.Hostname()
	require.NoError(t, err)
	p := New("Node1.example.com:7400")
	lookups := 0
	p.lookup = func(_ context.Context, name string) ([]string, error) {
		lookups++
		if name != "kvd.ml.svc" && name != "kvd-0.kvd.ml.svc" {
			return nil, errors.New("no such host")
		}
		return []string{"10.0.0.1"}, nil
	}
	for _, host := range []string{
		"", "127.0.0.1:7403", "10.1.2.3", "[::1]:7403", "[fe80::1]", "localhost:7403", "localhost.", "b.localhost",
		hostname, "node1.example.com.:7403", "ip-10-0-0-1.ec2.internal",
		"kvd:7403", "kvd.ml:7403", "kvd.ml", "kvd-0.kvd.ml", "kvd.ml.svc", "kvd-0.kvd.ml.svc.cluster.local:7403",
	} {
		require.NoError(t, p.Check(t.Context(), host, ""), host)
	}
	require.Equal(t, 2, lookups)
	for _, host := range []string{
		"evil.example", "evil.ml:7403", "evil.example.", "localhost.evil.example", "127.0.0.1.evil.example",
		"kvd.ml.svc.evil.example", "node1.example.com.evil.example", "evil.notlocal",
	} {
		require.Error(t, p.Check(t.Context(), host, ""), host)
	}
	require.NoError(t, New("*").Check(t.Context(), "any.example", ""))

	require.NoError(t, p.Check(t.Context(), "localhost:7403", "http://localhost:7403"))
	for _, origin := range []string{"https://evil.example", "http://localhost:8888", "null"} {
		require.Error(t, p.Check(t.Context(), "localhost:7403", origin), origin)
	}
}
