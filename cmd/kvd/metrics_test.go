package main

import (
	"context"
	"io"
	"log/slog"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/ports"
	"github.com/kvd-io/kvd/internal/test/testutil"
)

// A running CPU profile must not use up the node's shutdown timeout.
func TestStopDoesNotWaitForProfiles(t *testing.T) {
	addrs, err := ports.TakeAddrs("127.0.0.1", 1)
	require.NoError(t, err)
	m, err := listenMetrics(addrs[0], slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	profile := func(seconds string) (int, error) {
		r, err := http.Get("http://" + addrs[0] + "/debug/pprof/profile?seconds=" + seconds)
		if err != nil {
			return 0, err
		}
		defer func() { _ = r.Body.Close() }()
		_, err = io.Copy(io.Discard, r.Body)
		return r.StatusCode, err
	}
	long := make(chan struct{})
	go func() {
		defer close(long)
		for code := http.StatusInternalServerError; code == http.StatusInternalServerError; {
			code, _ = profile("60")
		}
	}()
	testutil.Eventually(t, "the profile to start", func() bool { // a second profile fails once the first is running
		code, err := profile("1")
		return err == nil && code == http.StatusInternalServerError
	})
	ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second) // the default --stop-timeout
	defer cancel()
	require.NoError(t, m.stop(ctx))
	require.NoError(t, ctx.Err(), "the shutdown timeout expired")
	<-long
}
