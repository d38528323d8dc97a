package sim

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

// A real lookup would make a run depend on the host, and the resolver's shared state crashes the next run.
func TestRunLooksUpNoName(t *testing.T) {
	var queries atomic.Int64
	refuse := func(context.Context, string, string) (net.Conn, error) {
		queries.Add(1)
		return nil, errors.New("refused")
	}
	original := net.DefaultResolver
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: refuse}
	defer func() { net.DefaultResolver = original }()

	result := Run(t, 1, Options{Steps: *stepsFlag, Focus: "blackout"})
	require.Empty(t, result.Violations)
	require.Zero(t, queries.Load())
}
