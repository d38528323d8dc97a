package node

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/storage/engine"
)

func TestOnlyEvidenceDiscardsTheCache(t *testing.T) {
	failedOpen := func(path string, cause error) error {
		return fmt.Errorf("%w: %w", server.ErrDataDir, &os.PathError{Op: "open", Path: path, Err: cause})
	}
	for _, cause := range []error{syscall.EMFILE, syscall.ENOMEM, syscall.ENOSPC, syscall.ESTALE, errors.New("unknown")} {
		require.False(t, isUnusable(failedOpen("/data/LOCK", cause), "/data"), cause)
	}
	require.False(t, isUnusable(failedOpen("/elsewhere", syscall.ENOENT), "/data"))
	require.False(t, isUnusable(errors.Join(engine.ErrFormat, compat.ErrVersion), "/data"))
	for _, err := range []error{failedOpen("/data/log/MANIFEST", syscall.ENOENT), engine.ErrCorrupt, engine.ErrFormat} {
		require.True(t, isUnusable(err, "/data"), err)
	}
}

func TestStartErrorSuggestsCleaningOnlyIfItMayHelp(t *testing.T) {
	for _, cause := range []error{server.ErrConfig, syscall.EMFILE} {
		err := startError("/cache", cause)
		require.ErrorIs(t, err, cause)
		require.NotContains(t, err.Error(), "kvd clean")
	}
	require.ErrorContains(t, startError("/cache", server.ErrDataDir), "kvd clean")
}

func TestIncompatibleUserIsRefused(t *testing.T) {
	user, conn := net.Pipe()
	require.NoError(t, user.SetDeadline(time.Now().Add(time.Minute)))
	go new(cache).receive(conn)
	request := localcache.Request{Protocol: compat.Only(compat.Protocol.Max + 1), Store: &localcache.Store{}}
	go func() { _ = json.NewEncoder(user).Encode(request) }()
	var resp localcache.Response
	require.NoError(t, json.NewDecoder(user).Decode(&resp))
	require.NoError(t, user.Close())
	require.ErrorIs(t, resp.Failure, compat.ErrVersion)
}
