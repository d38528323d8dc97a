package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

var (
	// writeCommands need the right to write.
	writeCommands = []string{"put", "del", "cp", "mv", "load"}
	// sourceCommands are those of writeCommands that need an object to exist.
	sourceCommands = []string{"del", "cp", "mv"}
	// cacheCommands act on the cache itself, so their user is told if that is the local one.
	cacheCommands = []string{"warm", "evict", "tag"}
	// uploadCommands act on changes that the origin lacks, which only a cluster has. They never run locally, where
	// they would succeed in a shell that merely lacks KVD_ENDPOINTS.
	uploadCommands = []string{"flush", "resolve"}
)

// isLocal reports whether the command acts on a URL without a cluster. Only the configuration decides that.
func (s *settings) isLocal() bool {
	configured := cliflags.NamesCluster(s.command.Flags(), &s.credentials) ||
		s.clusterID != "" || s.rdma || s.dialer != nil
	return core.IsURL(s.namespace) && !configured && !s.actsOnUploads()
}

func (s *settings) actsOnUploads() bool { return slices.Contains(uploadCommands, s.command.Name()) }

// withLocalClient is withStreamingClient for a host without a cluster.
func (s *settings) withLocalClient(ctx context.Context, f func(context.Context, *core.Client) error) error {
	if slices.Contains(writeCommands, s.command.Name()) {
		return s.withDirect(ctx, f)
	}
	handle, err := s.openCache(ctx)
	if err != nil {
		return err
	}
	err = s.withHandle(ctx, handle, f)
	revision := s.command.Flags().Lookup("revision")
	if revision != nil && !revision.Changed && s.command.Name() != "warm" && localcache.MayBeOutage(err) {
		return fmt.Errorf("%w; %s", err, cliflags.OutageRemedy(s.namespace))
	}
	return err
}

func (s *settings) openCache(ctx context.Context) (*localcache.Handle, error) {
	if slices.Contains(cacheCommands, s.command.Name()) {
		terminal.Fprintln(s.command.ErrOrStderr(), localcache.Notice)
	}
	return localcache.Open(ctx, s.namespace, localOptions())
}

func localOptions() localcache.Options {
	return localcache.Options{User: fmt.Sprintf("kvctl@%s:%d", localcache.Host(), os.Getpid())}
}

// adminConfig returns the configuration for a command that manages the cluster or, given a URL and no cluster, the
// local cache. The caller must call release afterwards.
func (s *settings) adminConfig(ctx context.Context) (cfg core.Config, release func(), err error) {
	if !s.isLocal() {
		return s.config(), func() {}, nil
	}
	handle, err := s.openCache(ctx)
	if err != nil {
		return core.Config{}, nil, err
	}
	return handle.Configure(s.config()), handle.Close, nil
}

// withHandle calls f with a client of handle, which it closes.
func (s *settings) withHandle(
	ctx context.Context, handle localcache.Backend, f func(context.Context, *core.Client) error,
) error {
	defer handle.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(handle.Lost(), cancel)()
	c, err := handle.Dial(ctx, s.config())
	if err == nil {
		defer func() { _ = c.Close() }()
		err = f(ctx, c)
	}
	if err != nil && handle.Lost().Err() != nil {
		return fmt.Errorf("%w: %w; run the command again", kvd.ErrUnavailable, context.Cause(handle.Lost()))
	}
	return err
}

// withDirect calls f with a client that writes straight to the origin.
func (s *settings) withDirect(ctx context.Context, f func(context.Context, *core.Client) error) error {
	// Opening the URL would create a missing directory.
	dir, isDir := strings.CutPrefix(localcache.LocationOf(s.namespace), "file://")
	if isDir && slices.Contains(sourceCommands, s.command.Name()) {
		if _, err := os.Stat(dir); errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("%s: %w: the directory %s does not exist", s.command.Name(), kvd.ErrNotFound, dir)
		}
	}
	handle, err := localcache.OpenDirect(s.namespace, localOptions())
	if err != nil {
		return err
	}
	return s.withHandle(ctx, handle, f)
}
