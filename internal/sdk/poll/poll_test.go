package poll

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/backoff"
	"github.com/kvd-io/kvd/internal/sdk/clienttest"
	"github.com/kvd-io/kvd/internal/sdk/sessiontest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestUntil(t *testing.T) {
	const pause = time.Second
	for name, c := range map[string]struct {
		lasts       time.Duration // the first attempt; the second succeeds at once
		first, want error
		took        time.Duration
	}{
		"brief attempt": {took: pause},
		"long attempt":  {lasts: 3 * pause, took: 3 * pause},
		"outage":        {first: kvd.ErrUnavailable, took: pause},
		"denied":        {first: kvd.ErrDenied, want: kvd.ErrDenied},
		"deadline":      {lasts: time.Hour, first: kvd.ErrUnavailable, want: context.DeadlineExceeded, took: time.Hour},
	} {
		testutil.Bubble(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			began, tried := time.Now(), false
			err := Until(ctx, &backoff.Backoff{Min: pause}, func() (bool, error) {
				if tried {
					return true, nil
				}
				tried = true
				time.Sleep(c.lasts)
				return false, c.first
			})
			require.ErrorIs(t, err, c.want, name)
			require.Equal(t, c.took, time.Since(began), name)
		})
	}
}

func TestPollThatNoLeaderAcceptsCanBeRetried(t *testing.T) {
	for name, refuse := range map[string]func(context.Context) error{
		"hung":        func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() },
		"unavailable": func(context.Context) error { return status.Error(codes.Unavailable, "no leader") },
	} {
		testutil.Bubble(t, func(t *testing.T) {
			serve := func(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
				if info.FullMethod == kvdv1.KV_WaitKey_FullMethodName {
					return refuse(ss.Context())
				}
				return next(srv, ss)
			}
			options := clienttest.Options{Shards: 1, Server: []grpc.ServerOption{grpc.StreamInterceptor(serve)}}
			fake := clienttest.NewCluster(t, options)
			cfg := sessiontest.Config(fake, &clienttest.Net{Cluster: fake, Transport: "fake"})
			cluster := sessiontest.Dial(t, cfg)
			began := time.Now()
			_, err := Key(t.Context(), cluster, []byte("k"))
			require.ErrorIs(t, err, kvd.ErrUnavailable, name)
			require.Equal(t, cfg.CallTimeout, time.Since(began), name)
		})
	}
}
